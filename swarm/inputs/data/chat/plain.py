"""Chat templates for models that have none."""

from __future__ import annotations

import json
from typing import Any, Final

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.tokenizers.loading import start_tokens

# The prompt ends at the colon, because most tokenizers attach a space to the word that follows it.
_LABELLED: Final = r"""
{{- bos -}}
{%- for message in messages if message.role == 'system' -%}
    {{- 'System: ' + message.content + '\n\n' -}}
{%- endfor -%}
{%- for tool in tools or [] -%}
    {{- 'Tool: ' + tool | tojson + '\n\n' -}}
{%- endfor -%}
{%- for message in messages if message.role != 'system' -%}
    {%- if message.role == 'assistant' -%}
        {{- 'Assistant:' -}}
        {%- if message.content or not message.tool_calls -%}
            {{- ' ' + (message.content or '') -}}
        {%- endif -%}
        {%- for call in message.tool_calls or [] -%}
            {{- ' Call: ' + call.function.name + ' ' + call.function.arguments | tojson -}}
        {%- endfor -%}
        {{- eos + ('\n\n' if add_generation_prompt or not loop.last else '') -}}
    {%- else -%}
        {{- ('Result: ' if message.role == 'tool' else 'User: ') + message.content + '\n\n' -}}
    {%- endif -%}
{%- endfor -%}
{{- 'Assistant:' if add_generation_prompt else '' -}}
"""
_BARE: Final = r"""
{{- bos -}}
{%- for message in messages -%}
    {{- message.content -}}
    {{- '\n\n' if message.role == 'system' else '' -}}
    {{- eos if message.role == 'assistant' else '' -}}
{%- endfor -%}
"""


def plain_template(*, labels: bool, bos: str, eos: str) -> str:
    """Return a Jinja template that starts with `bos` and ends each answer with `eos`.

    With `labels`, messages start with `User:` or `Assistant:`. Without, they are concatenated.
    """
    tokens = (
        f"{{%- set {name} = {json.dumps(text, ensure_ascii=False)} -%}}"
        for name, text in (("bos", bos), ("eos", eos))
    )
    return "\n".join(tokens) + (_LABELLED if labels else _BARE)


def plain_template_for(tokenizer: Any, *, labels: bool) -> str:
    """Return our own chat template with this tokenizer's special tokens. Raises DataError."""
    if not tokenizer.eos_token:
        raise DataError("the tokenizer has no EOS token, so the model could not learn to stop")
    bos = tokenizer.decode(list(start_tokens(tokenizer)))
    return plain_template(labels=labels, bos=bos, eos=tokenizer.eos_token)

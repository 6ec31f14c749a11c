"""A model's chat template as the strings that it puts around texts.

The template is a small program. It is run here alone, by who begins a run with a model of their choice; a run names the strings,
so nobody else runs anything, and a template that writes today's date writes the same for all.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from murmura.protocols.run import ChatsSpec, DataSpec, ExamplesSpec, OwnDataSpec, TurnsSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.schema import encode
from murmura.swarm.data.errors import DataError
from murmura.swarm.huggingface.extra import quietly
from murmura.swarm.huggingface.folder import end_of_text, read_json
from murmura.swarm.huggingface.offline import offline

TEMPLATE: Final = "chat_template.jinja"
_BODY: Final = """\
{%- if messages[0]['role'] == 'system' -%}
{{- before_system + messages[0]['content'] + after_system -}}{%- set spoken = messages[1:] -%}
{%- else -%}
{{- opening -}}{%- set spoken = messages -%}
{%- endif -%}
{%- for message in spoken -%}
{%- if message['role'] == 'user' -%}
{{- ('' if loop.first else question) + message['content'] + answer -}}
{%- else -%}
{{- message['content'] + end -}}
{%- endif -%}
{%- endfor -%}
"""
_SYSTEM, _FIRST, _ANSWER, _NEXT = "murmurasystem", "murmurafirst", "murmuraanswer", "murmuranext"
_QUESTION: Final = "User: "
_REPLY: Final = "\n\nAssistant: "


def has_template(folder: Path) -> bool:
    """Tell whether a model folder says how conversations are written."""
    settings = folder / "tokenizer_config.json"
    return (folder / TEMPLATE).exists() or (
        settings.exists() and bool(read_json(settings).get("chat_template"))
    )


def format_of(data: DataSpec | None) -> ChatFormat | TurnsSpec | None:
    """Return the format in which a run trains on conversations."""
    if isinstance(data, ChatsSpec):
        return data.turns
    return data.chat if isinstance(data, ExamplesSpec | OwnDataSpec) else None


def template_of(turns: TurnsSpec) -> str:
    """Return the template that puts these strings around texts, for programs that want one."""
    strings = encode(turns).items()
    return "".join(f"{{%- set {key} = {json.dumps(text)} -%}}\n" for key, text in strings) + _BODY


@offline()
def turns_of(folder: Path) -> TurnsSpec:
    """Return what stands around the texts of a conversation with this model. Raises DataError.

    A model without a template has plain text, and its end of text behind each answer.
    """
    from transformers import PreTrainedTokenizerFast

    try:
        with quietly():
            tokenizer = PreTrainedTokenizerFast.from_pretrained(folder, local_files_only=True)
    except Exception as error:  # the library raises what it likes
        raise DataError(
            f"the tokenizer in {folder} cannot be opened: {str(error)[:200]}"
        ) from error
    if tokenizer.chat_template is None:
        token = end_of_text(folder)
        end = "\n\n" if token is None else str(tokenizer.decode([token]))
        return TurnsSpec(
            opening=_QUESTION, after_system=f"\n\n{_QUESTION}", answer=_REPLY, end=end, question=_QUESTION
        )  # fmt: skip
    try:
        return _turns(tokenizer)
    except Exception as error:  # a template may refuse what it likes, and in any way
        raise DataError(
            f"the chat template in {folder} does not simply concatenate messages: {str(error)[:200]}"
        ) from error


def _turns(tokenizer: Any) -> TurnsSpec:
    """Have a conversation written out, and look at what is between the texts."""
    first = {"role": "user", "content": _FIRST}
    answer = {"role": "assistant", "content": _ANSWER}
    asked = _written(tokenizer, [first, answer, {"role": "user", "content": _NEXT}], asks=True)
    opening, rest = asked.split(_FIRST)
    rest, reply = rest.split(_NEXT)
    between = rest.split(_ANSWER)[1]
    at_end = _written(tokenizer, [first, answer]).split(_ANSWER)[1]
    # Some end the last answer with another sign than those before it: then a question begins as the first one does.
    question = between.removeprefix(at_end)
    if question == between:
        question = next(
            between[at:] for at in range(len(between) + 1) if opening.endswith(between[at:])
        )
    end = between.removesuffix(question)
    system = {"role": "system", "content": _SYSTEM}
    try:
        before_system, after = _written(tokenizer, [system, first], asks=True).split(_SYSTEM)
        after_system = after.split(_FIRST)[0]
    except Exception:  # noqa: BLE001 - it knows no system: what that says stands in front of the question
        before_system, after_system = opening, "\n\n"
    return TurnsSpec(
        opening=opening, before_system=before_system, after_system=after_system, answer=reply, end=end, question=question
    )  # fmt: skip


def _written(tokenizer: Any, messages: list[dict[str, str]], *, asks: bool = False) -> str:
    """Return a conversation as the template has it.

    Args:
      asks: the model's answer comes next.
    """
    return str(tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=asks))

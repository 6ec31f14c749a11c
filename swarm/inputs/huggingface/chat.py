"""The Jinja template that an export needs for the data kind `chats`."""

from __future__ import annotations

import json
from typing import Final

from murmura.protocols.run import TurnsSpec
from murmura.protocols.schema import encode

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


def template_of(turns: TurnsSpec) -> str:
    """Return the template that puts these strings around texts, for programs that want one."""
    strings = encode(turns).items()
    return "".join(f"{{%- set {key} = {json.dumps(text)} -%}}\n" for key, text in strings) + _BODY

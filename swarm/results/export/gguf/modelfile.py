"""The Modelfile beside a GGUF export.

ollama may replace the file's Jinja template with a similar one of its own that lacks the default
system message. So the run's chat format is also written as a Go template. Which of the two ollama
uses depends on its version and on `OLLAMA_GO_TEMPLATE`, so they must give the same prompt.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.chat.probes import ANSWER, SYSTEM, USER
from murmura.swarm.inputs.inference.model import Renderer
from murmura.swarm.inputs.inference.sampling import Sampling

_SAMPLING: Final = ("temperature", "top_k", "top_p", "min_p")
_TEMPLATE: Final = """\
{{- $previous := "start" }}
{{- range $index, $message := .Messages }}
{{- if eq .Role "assistant" }}
{{- if eq $previous "start" }}%(opening)s{{ end }}%(answer)s{{ .Content }}
{{- $previous = "assistant" }}
{{- else if ne .Role "system" }}
{{- if eq $previous "assistant" }}%(question)s
{{- else if eq $previous "user" }}{{ "\\n\\n" }}
{{- else if $.System }}%(system_first)s
{{- else }}%(opening)s{{ end }}
{{- if and $.System (eq (len (slice $.Messages $index)) 1) }}%(system_last)s{{ end }}
{{- .Content }}{{ $previous = "user" }}
{{- end }}
{{- end }}
{{- if eq $previous "user" }}%(prompt)s{{ end }}"""


def modelfile_of(
    path: Path,
    render: Renderer | None,
    *,
    start: str,
    repetition_penalty: float,
    sampling: Sampling | None = None,
) -> str:
    """Return the Modelfile for the GGUF file at `path`.

    Args:
      start: the text of the token that ollama itself puts before a prompt.
      sampling: what `murmura chat` uses. By itself, ollama filters by top_k and top_p.
    """
    lines = [
        "# Written by `murmura export`. Use it with `ollama create NAME -f FILE`.",
        f'FROM "./{path.name}"',
        f"PARAMETER repeat_penalty {repetition_penalty:g}",  # ollama's default is 1.1
    ]
    if sampling is not None:
        lines += (f"PARAMETER {name} {getattr(sampling, name):.10g}" for name in _SAMPLING)
    if render and (template := _go_template(render, start)):
        lines.append(f'TEMPLATE """{template}"""')
    return "\n".join(lines) + "\n"


def _go_template(render: Renderer, start: str) -> str:
    """Return "" for a format that cannot write a plain conversation."""
    try:
        plain = render((USER, ANSWER, USER)).removeprefix(start)
        instructed = render((SYSTEM, USER, ANSWER, USER)).removeprefix(start)
    except UnsupportedError:
        return ""
    opening, _, rest = plain.partition(USER.content)
    answer, _, rest = rest.partition(ANSWER.content)
    question, _, prompt = rest.partition(USER.content)
    texts = {"opening": opening, "answer": answer, "question": question, "prompt": prompt}
    parts = {name: _literal(text) for name, text in texts.items()}
    before, _, rest = instructed.partition(SYSTEM.content)
    system = "{{ $.System }}" + _literal(rest.partition(USER.content)[0])
    if ANSWER.content in before:
        return _TEMPLATE % (parts | {"system_first": parts["opening"], "system_last": system})
    return _TEMPLATE % (parts | {"system_first": _literal(before) + system, "system_last": ""})


def _literal(text: str) -> str:
    """Escape a text that may come from a peer, so that it can end neither the action nor the template."""
    escaped = (
        character if character.isprintable() and character not in '"\\' else _escape(character)
        for character in text
    )
    return f'{{{{ "{"".join(escaped)}" }}}}' if text else ""


def _escape(character: str) -> str:
    return "\\n" if character == "\n" else "".join(f"\\x{byte:02x}" for byte in character.encode())

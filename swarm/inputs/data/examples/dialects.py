"""Rewrite the cells that other tools write in their own way, before a row is converted."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any, Final

from murmura.swarm.inputs.data.examples.layout import Layout
from murmura.swarm.inputs.data.examples.messages import CONTENT_KEYS, is_message
from murmura.swarm.inputs.data.examples.row import Row, structured

_PART_TYPES: Final = ("text", "input_text", "output_text", "reasoning", "tool_call")
_PRINTED: Final = re.compile(
    r"""(?P<value>'(?:[^'\\]|\\.)*+'?|"(?:[^"\\]|\\.)*+"?|[\]}\d])(?P<gap>\s++(?=['"\[{\d-]))?"""
    r"|array\(|,\s*+dtype=(?:\w+|'[^']{0,16}')\)|(?<=\])\)",
    re.DOTALL,
)
"""In a NumPy array's text: a value, perhaps followed by another without a comma, or a wrapper."""


def standardized(row: Row, layout: Layout) -> Row:
    """Return the row with its lists, messages and content parts in OpenAI's form."""
    cells = dict(row.cells)
    for column in filter(None, (layout.choices, layout.tools, layout.history)):
        cells[column] = list_in(cells[column])
    for column in {
        layout.messages,
        layout.history,
        *layout.prompt,
        layout.answer,
        layout.rejected,
    } - {""}:
        value = list_in(cells[column])
        if isinstance(value, list) and any(map(is_message, value)):
            cells[column] = [_message(item) if is_message(item) else item for item in value]
        else:
            cells[column] = _joined(cells[column]) or cells[column]
    if layout.system:
        cells[layout.system] = _joined(list_in(cells[layout.system])) or cells[layout.system]
    return replace(row, cells=cells)


def list_in(cell: Any) -> Any:
    """Parse a list that is stored as text, which `Dataset.to_csv` writes without commas."""
    if not (isinstance(cell, str) and cell.lstrip().startswith("[")):
        return cell
    text = _PRINTED.sub(lambda found: (found["value"] or "") + ("," if found["gap"] else ""), cell)
    value = structured(text)
    return value if isinstance(value, list) else cell


def _message(item: dict[str, Any]) -> dict[str, Any]:
    if item.get("loss_weight") is not None:  # LLaMA-Factory
        item = item | {"weight": item["loss_weight"]}
    key = next((key for key in CONTENT_KEYS if item.get(key) is not None), "")
    if not isinstance(parts := item.get(key), list) or not any(map(_is_part, parts)):
        return item
    kept = []
    calls = []
    after_text = False
    for part in map(_part, parts):
        if isinstance(part, dict) and part.get("type") == "tool_call" and "text" in part:
            calls.append(part["text"])
            continue
        kept += ["\n", part] if after_text and _text(part) is not None else [part]
        after_text |= _text(part) is not None
    return item | {key: kept} | ({"tool_calls": calls} if calls else {})


def _is_part(value: Any) -> bool:
    """A tool's result may be a list of other things."""
    return isinstance(value, dict) and (
        value.get("type") in _PART_TYPES or value.keys() == {"text"}
    )


def _part(part: Any) -> Any:
    """LLaMA-Factory has a part's text under `value`."""
    if isinstance(part, dict) and "type" in part and "value" in part and part.get("text") is None:
        return part | {"text": part["value"]}
    return part


def _text(part: Any) -> str | None:
    match part:
        case {"type": kind} if not str(kind).endswith("text"):
            return None
        case str(text) | {"text": str(text)}:
            return text
    return None


def _joined(value: Any) -> str:
    """Return the text of a list of text parts, or "" for anything else."""
    parts = value if isinstance(value, list) else []
    texts = [
        _text(_part(part)) if isinstance(part, dict) and "type" in part else None for part in parts
    ]
    return "" if None in texts else "\n".join(map(str, texts))

"""Checkpoints that have encoders for images or audio beside their text model.

A run trains the text model alone, under the names that it has by itself.
"""

from __future__ import annotations

from typing import Final

TYPES: Final = frozenset(("gemma3", "gemma4", "mistral3", "qwen3_5", "qwen3_5_moe"))
"""Tested to compute on text what their text model does. Others change its masks or positions."""
DECODER: Final = "model.language_model."
_ALONE: Final = "model."


def composite_name(name: str) -> str:
    """Return the checkpoint's name for a tensor of the text model. The head keeps its name."""
    return DECODER + name.removeprefix(_ALONE) if name.startswith(_ALONE) else name


def text_name(name: str) -> str | None:
    """Reverse `composite_name`. Return None for a tensor of an encoder."""
    if name.startswith(DECODER):
        return _ALONE + name.removeprefix(DECODER)
    return None if name.startswith(_ALONE) else name

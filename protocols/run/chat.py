"""`[data.chat]`: how a conversation is written as text."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ChatFormat:
    """What the model's chat template writes around messages, as strings and switches."""

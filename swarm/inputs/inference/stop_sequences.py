"""Find stop sequences in streamed text."""

from __future__ import annotations

from collections.abc import Iterable


class StopSequences:
    """Passes text up to the first stop sequence, however it is split into pieces."""

    def __init__(self, sequences: Iterable[str]) -> None:
        self._sequences = tuple(filter(None, sequences))
        self._held = ""
        self.found = False

    def push(self, piece: str, *, final: bool = False) -> str:
        """Return the text that can no longer be part of a stop sequence."""
        text = self._held + piece
        matches = [(at + len(s), at) for s in self._sequences if (at := text.find(s)) >= 0]
        if matches:
            self.found = True
            return text[: min(matches)[1]]
        starts = (at for at in range(len(text)) if self._may_start(text[at:]))
        cut = len(text) if final else next(starts, len(text))
        self._held = text[cut:]
        return text[:cut]

    def _may_start(self, text: str) -> bool:
        return any(sequence.startswith(text) for sequence in self._sequences)

"""Limits concurrent calls or downloads, and delays those that have failed."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Final, Generic, TypeVar

KeyT = TypeVar("KeyT", bound=Hashable)

RETRY_S: Final = 5.0


class Attempts(Generic[KeyT]):
    """A queue with one attempt per key at a time. Keys that keep failing cannot starve others."""

    def __init__(self, running_max: int) -> None:
        self._running_max = running_max
        self._running: set[KeyT] = set()
        self._due_s: dict[KeyT, float] = {}

    def begin(self, now_s: float, wanted: Iterable[KeyT]) -> list[KeyT]:
        """Return the keys to attempt now, longest waiting first. Forget those no longer wanted."""
        self._due_s = {
            key: self._due_s.get(key, now_s) for key in wanted if key not in self._running
        }
        due = [key for key, at_s in self._due_s.items() if at_s <= now_s]
        due.sort(key=self._due_s.__getitem__)
        begun = due[: self._running_max - len(self._running)]
        self._running.update(begun)
        return begun

    def end(self, now_s: float, key: KeyT, *, ok: bool) -> None:
        self._running.discard(key)
        self._due_s[key] = now_s if ok else now_s + RETRY_S

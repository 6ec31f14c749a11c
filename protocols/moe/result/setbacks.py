"""The training that a run's experts have lost. No clock and no I/O.

The node that continues an expert knows from which version. The trainers know how far it had come.
Members merge both, so that each can report the loss. Only the former host can withdraw a report.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.messages import VERSION_MAX
from murmura.protocols.moe.result.messages import SETBACKS_MAX, Setback
from murmura.protocols.shown import counted, listed

_GENERATIONS_KEPT: Final = 3


class SeenVersions:
    """How far each expert's latest hosts had come when they last answered this node."""

    def __init__(self) -> None:
        self._versions: dict[str, dict[int, int]] = {}

    def note(self, uid: str, generation: int, version: int) -> None:
        versions = self._versions.setdefault(uid, {})
        versions[generation] = max(min(version, VERSION_MAX), versions.get(generation, 0))
        if len(versions) > _GENERATIONS_KEPT:
            del versions[next(iter(versions))]

    def reached(self, uid: str, generation: int) -> int | None:
        """Return the version in this generation or, if it was never called, in the one before."""
        seen = [pair for pair in self._versions.get(uid, {}).items() if pair[0] <= generation]
        return max(seen)[1] if seen else None


class Setbacks:
    def __init__(self, seen: SeenVersions) -> None:
        self._seen = seen
        self._entries: dict[tuple[str, int], Setback] = {}
        self.changes = 0

    @property
    def entries(self) -> tuple[Setback, ...]:
        return tuple(self._entries[key] for key in sorted(self._entries))

    def merge(self, sender: PeerID, setbacks: Iterable[Setback]) -> None:
        """Take the entries of a member, or of this node."""
        for new in setbacks:
            key = new.uid, new.epoch
            old = self._entries.get(key, new)
            # A host that returns with its further state undoes the loss.
            is_undone = sender == old.holder and (new.resumed or 0) > (old.resumed or 0)
            is_worse = new.is_reset and not old.is_reset and old.is_loss
            reached = (old.reached, new.reached, self._seen.reached(*key))
            merged = replace(
                new if old.resumed is None or is_undone or is_worse else old,
                reached=max((version for version in reached if version is not None), default=None),
            )
            self.changes += merged != self._entries.get(key)
            self._entries[key] = merged
        if len(self._entries) > SETBACKS_MAX:
            ranked = sorted(self._entries.values(), key=lambda s: (not s.is_reset, not s.is_loss))
            self._entries = {(s.uid, s.epoch): s for s in ranked[:SETBACKS_MAX]}


def warnings_of(setbacks: Iterable[Setback]) -> tuple[str, ...]:
    losses = [setback for setback in setbacks if setback.is_loss]
    fates = {
        "restarted from the initial weights": [loss for loss in losses if loss.is_reset],
        "continued from an older backup": [loss for loss in losses if not loss.is_reset],
    }
    return tuple(
        f"{named_experts(s.uid for s in group)} {fate}, and {_loss_of(group)}"
        for fate, group in fates.items()
        if group
    )


def flaw_of(setbacks: Iterable[Setback]) -> str:
    """Say why the model is less than the one with which training ended; empty if it is not."""
    late = {setback.uid for setback in setbacks if setback.is_late and setback.is_loss}
    return f"the final state of {named_experts(late)} was given up" if late else ""


def named_experts(uids: Iterable[object]) -> str:
    names = sorted(set(map(str, uids)))
    return f"{counted(len(names), 'expert')} ({listed(names)})"


def _loss_of(setbacks: list[Setback]) -> str:
    if steps := max(setback.steps_lost or 0 for setback in setbacks):
        is_known = all(setback.steps_lost is not None for setback in setbacks)
        rest = "" if is_known else "; some may have lost later steps too"
        return f"lost up to {counted(steps, 'step')} of training{rest}"
    return "lost all earlier training" if setbacks[0].is_reset else "may have lost later steps"

"""Tracks which of the nodes that a run needs to resume have returned, and describes the missing ones to the user."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import View

_SETTLE_SILENCES: Final = 3.0
"""How long to wait for further nodes once a quorum is present, in `silence_s`."""
_NEWER_SILENCES: Final = 15.0
"""The same wait if part of a newer step is present.

Absent nodes may have the rest, as when they were stopped one by one. This costs half a minute if they never return.
"""
_NAMES_SHOWN: Final = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeQuorum:
    """The nodes that are present, as one node sees them."""

    members: View
    """The last members, which decide."""
    others: Collection[PeerID]
    """Former members, which may have checkpoints."""
    present: Collection[PeerID]
    voting: Collection[PeerID]
    """The present nodes that can read their vote files."""

    @property
    def is_quorum(self) -> bool:
        return self.members.is_quorum(self.voting)

    @property
    def lacks_nobody(self) -> bool:
        return not self._away({*self.members, *self.others})

    def patience_silences(self, *, newer: bool) -> float:
        """Return how long to wait after the last arrival, in `silence_s`; 0 if no node is missing.

        Args:
          newer: Part of a step newer than the one to resume from is present.
        """
        if not self._away({*self.members, *self.others} if newer else self.members):
            return 0.0
        return _NEWER_SILENCES if newer else _SETTLE_SILENCES

    def no_majority(self, step: int) -> str:
        """Describe the members that are missing for a quorum, and how to resume without them."""
        away = self._away(self.members)
        mute = len(self.members) - len(away) - len([p for p in self.voting if p in self.members])
        unreadable = f", {mute} cannot read their vote files" if mute else ""
        return (
            f"a majority: {len(away)} of {len(self.members)} members are missing{unreadable};"
            f" `murmura resume --force` or `murmura run --new-epoch` resumes from step {step} without them{_named(away)}"
        )

    def no_stages(self, lacking: str) -> str:
        """Describe the absent nodes that may have the missing stages."""
        away = self._away({*self.members, *self.others})
        return (
            f"{lacking}; still missing{_named(away)}"
            if away
            else f"{lacking}, and no member is missing"
        )

    def _away(self, wanted: Collection[PeerID] | View) -> list[PeerID]:
        return sorted(peer for peer in wanted if peer not in self.present)


def _named(peers: Collection[PeerID]) -> str:
    """Format the first few peers as the end of a message."""
    if not peers:
        return ""
    shown = ", ".join(peer.short for peer in sorted(peers)[:_NAMES_SHOWN])
    more = len(peers) - _NAMES_SHOWN
    return f": {shown} and {more} more" if more > 0 else f": {shown}"

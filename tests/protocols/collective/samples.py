"""Inputs for the tests of verdicts."""

from __future__ import annotations

from murmura.protocols.collective.messages import FragmentStatus
from tests.sim.collective.world import peer


def at(*history: str, version: int = 0) -> FragmentStatus:
    """Return a standing whose lines are named by letters, the newest first."""
    hashes = tuple(name.encode() * 16 for name in history)
    return FragmentStatus(version or len(history), hashes, round=0)


OWN = peer(5)

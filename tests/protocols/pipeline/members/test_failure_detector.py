"""Who has been heard lately, whatever strangers send."""

from __future__ import annotations

import pytest

import murmura.protocols.pipeline.members.failure_detector as module
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.members.failure_detector import FailureDetector

FIRST, SECOND, THIRD = (PeerID(name) for name in (b"first", b"second", b"third"))


def test_strangers_do_not_make_the_table_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Those heard longest ago are forgotten first."""
    monkeypatch.setattr(module, "PEERS_MAX", 2)
    detector = FailureDetector(silence_s=1.0)
    for now_s, peer in enumerate((FIRST, SECOND, FIRST, THIRD)):
        detector.heard(now_s, peer)
    assert len(detector) == 2
    assert [detector.suspects(10.0, peer) for peer in (FIRST, SECOND, THIRD)] == [True, False, True]

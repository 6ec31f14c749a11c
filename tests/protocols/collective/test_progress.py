"""Whom a member asks where the run is."""

from __future__ import annotations

import random

import pytest

from murmura.protocols.collective.events import AskStatus
from murmura.protocols.collective.progress import ASKED_MAX, CHECK_S, KNOWN_MIN, PeerProgress
from murmura.protocols.ids import PeerID

OWN = PeerID(b"own")
CROWD = tuple(PeerID(b"new%d" % index) for index in range(20))


@pytest.mark.parametrize("known", range(KNOWN_MIN + 2))
def test_many_identities_do_not_outvote_those_who_are_known(known: int) -> None:
    veterans = {PeerID(b"old%d" % index) for index in range(known)}
    progress = PeerProgress(OWN, rng=random.Random(1), is_known=veterans.__contains__)
    progress.newcomer(0.0, counts=True)
    asked = [
        e.peer for e in progress.go_on(CHECK_S, (*CROWD, *veterans), ()) if isinstance(e, AskStatus)
    ]
    if known >= KNOWN_MIN:
        assert set(asked) == veterans
    else:
        assert len(asked) == ASKED_MAX, "they may be all that has gone on"

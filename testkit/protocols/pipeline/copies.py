"""Copies of a stage, and the record that they belong to."""

from __future__ import annotations

from murmura.node.machine.host.identity import Identity
from murmura.protocols.pipeline.copies.messages import Copy, Round
from murmura.protocols.pipeline.view import Ballot, Member, Record

KEYS = [Identity(bytes([number] * 32)) for number in range(3)]
LEADER, ME, OTHER = (key.peer_id for key in KEYS)
MEMBERS = tuple(Member(key.peer_id, 1, stage, 0) for stage, key in enumerate(KEYS))
RECORD = Record(index=9, step=7, lead=LEADER, members=MEMBERS, reduced_at=Ballot(0, LEADER))


def copy_of(stage, record=RECORD):
    return Copy(Round.of(record), stage, "exact", bytes([stage] * 32), 1000)

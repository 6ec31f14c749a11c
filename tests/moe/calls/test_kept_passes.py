"""The memory that callers can make a host keep."""

import torch

from murmura.moe.calls.kept_passes import KeptPasses
from murmura.protocols.ids import PeerID

CPU = torch.device("cpu")
CALLER = PeerID(b"caller")


def test_a_ticket_serves_its_caller_once():
    kept = KeptPasses(6000, life_s=1e9)
    ticket = kept.add(CALLER, "pass", 600)
    kept.expire()
    assert kept.take(PeerID(b"other"), ticket) is None
    assert [kept.take(CALLER, ticket) for _ in range(2)] == ["pass", None]


def test_abandoned_passes_take_bounded_memory_until_they_expire():
    kept = KeptPasses(6000, life_s=0.0)
    kept.add(CALLER, "pass", 600)
    assert not kept.has_room(600, CPU)
    kept.expire()
    assert kept.has_room(600, CPU)

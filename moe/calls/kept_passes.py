"""A host's forward passes that await their gradients. Only the compute thread uses them."""

from __future__ import annotations

import secrets
import time
from dataclasses import dataclass
from typing import Final

import torch

from murmura.moe.huggingface.expert_pass import ExpertPass
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.layer_calls import TICKET_MAX
from murmura.swarm.runtime.hosting.device import free_bytes

_SHARE: Final = 1 / 6
"""Of the spare memory, which experts and the trunk's activations need too."""


@dataclass(frozen=True, slots=True)
class _Kept:
    work: ExpertPass
    byte_count: int
    until_s: float


class KeptPasses:
    """A caller of None is this node. One that fills the memory only makes the others recompute."""

    def __init__(self, spare_bytes: int, life_s: float) -> None:
        self._spare_bytes = spare_bytes
        self._life_s = life_s
        self._kept: dict[tuple[PeerID | None, int], _Kept] = {}
        """Oldest first."""
        self.byte_count = 0

    def has_room(self, byte_count: int, device: torch.device) -> bool:
        spare_bytes = self._spare_bytes if device.type == "cpu" else free_bytes(device)
        return self.byte_count + byte_count <= _SHARE * spare_bytes

    def add(self, caller: PeerID | None, work: ExpertPass, byte_count: int) -> int:
        """Return a ticket. It is random, so that one from before a restart finds nothing."""
        ticket = 1 + secrets.randbelow(TICKET_MAX)
        self._kept[caller, ticket] = _Kept(work, byte_count, time.monotonic() + self._life_s)
        self.byte_count += byte_count
        return ticket

    def take(self, caller: PeerID | None, ticket: int) -> ExpertPass | None:
        if (kept := self._kept.pop((caller, ticket), None)) is None:
            return None
        self.byte_count -= kept.byte_count
        return kept.work

    def expire(self) -> None:
        while (key := next(iter(self._kept), None)) and self._kept[key].until_s <= time.monotonic():
            self.take(*key)

    def clear(self) -> None:
        self._kept.clear()
        self.byte_count = 0

"""The data partition that one peer trains on, which it claims in the DHT."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

import msgpack

from murmura.protocols.claims import choose_partition
from murmura.protocols.frames import number_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.wire.ports import DirectoryRecord
from murmura.swarm.runtime.presence import Presence
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import Batches, Task

log = logging.getLogger(__name__)

_NUMBER_MAX: Final = (1 << 31) - 1


def claim_of(record: DirectoryRecord) -> int | None:
    """Return the partition that a peer claims; None if it has no valid claim."""
    claim = number_untrusted(record.value, "partition")
    return claim if claim is not None and claim <= _NUMBER_MAX else None


def is_loading(record: DirectoryRecord) -> bool:
    """Return whether a peer says that it cannot train yet."""
    return bool(number_untrusted(record.value, "loading"))


class DataShare:
    """One peer's claim to a partition of the open data."""

    def __init__(self, me: PeerID, presence: Presence, task: Task) -> None:
        self._me = me
        self._presence = presence
        self._task = task
        self.partition: int | None = None

    def claim(
        self, claims: Mapping[PeerID, int], learner: Learner | None, *, loading: bool = False
    ) -> None:
        """Claim a partition, or move `learner` to another if a peer with priority has claimed ours."""
        chosen = choose_partition(self._me, claims, self._task.partitions, held=self.partition)
        if chosen != self.partition:
            log.info(
                "data partition claimed: index=%d partitions=%d", chosen, self._task.partitions
            )
            self.partition = chosen
            if learner is not None:
                learner.batches = self.batches()
        record = {"partition": chosen} | ({"loading": 1} if loading else {})
        self._presence.announce(bytes(msgpack.packb(record)))

    def batches(self) -> Batches:
        """Return the batches of the claimed partition, in an order specific to this peer."""
        assert self.partition is not None
        return self._task.batches(self.partition, salt=bytes(self._me))

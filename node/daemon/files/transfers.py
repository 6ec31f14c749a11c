"""What the downloads and uploads of a run's files have in common."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.checkpoints.room import Room
from murmura.node.stored.run.membership import Membership
from murmura.protocols.ids import PeerID
from murmura.protocols.wire.ports import Host
from murmura.swarm.inputs.files.giving import GivenFiles
from murmura.swarm.inputs.hub.client import HubClient
from murmura.swarm.runtime.calls import Caller


@dataclass(slots=True, kw_only=True)
class Transfers:
    """The members to exchange files with, the operator's limits, and the files on offer."""

    config: NodeConfig
    membership: Membership
    host: Host
    caller: Caller
    rng: random.Random
    room: Room
    name_of: Callable[[PeerID], str]
    data_place: str
    """Where the operator keeps the run's data. After an amendment, `config` names a stored copy."""
    may_reuse: Callable[[Path], bool] = lambda folder: False
    """Whether this run may use the files in another run's directory. Blocks."""
    hub: HubClient = field(default_factory=lambda: HubClient(waits=False))
    """All of the node's requests to the Hub pass through it."""
    given: GivenFiles = field(default_factory=GivenFiles)
    """The run's model and text files that this node serves to members."""
    serves_corpus: bool = False
    """Members can download shards from the operator's copy."""

    @property
    def shares_text(self) -> bool:
        """Whether the operator lets members download this machine's copy of the run's data."""
        return self.membership.run_key is not None or self.config.share_text

    async def shuffled_peers(self) -> list[PeerID]:
        peers = sorted(await self.host.peers())
        self.rng.shuffle(peers)
        return peers

"""Reads the model that is in use: the trainers' trunks, and the experts on their hosts."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

import torch
import trio
from torch import Tensor

from murmura.moe.calls.peer import ExpertPeer
from murmura.moe.calls.server import Expert
from murmura.moe.placement.placing import ExpertPlacing
from murmura.moe.storage.disk import parameters_name, parameters_part, part_name, part_of
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.moe.uid import ExpertUID
from murmura.swarm.gossip.models import Models
from murmura.swarm.gossip.peer import GossipPeer
from murmura.swarm.mode import ExportRefusedError, RunContext
from murmura.swarm.runtime.hosting.module import PARAMETERS
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.runtime.state.snapshot import expected_specs
from murmura.swarm.runtime.state.transfer import Fetch, FetchError

_TRIES: Final = 8
"""Attempts per expert, with a DHT lookup between them."""


async def mean_trunk(gossip: GossipPeer, models: Models) -> tuple[int, Mapping[str, Tensor]]:
    """Return the number of reachable trunks, and their mean. Raises ExportRefusedError.

    With a recipe, trainers end with the same trunk, and the others' may be faulty.
    """
    is_agreed = models.spec.recipe and gossip.finished  # its thread may be waiting for experts
    own = models.newest if is_agreed else await gossip.on_model(models.copy)
    neighbours = () if models.spec.recipe else tuple(gossip.core.neighbourhood.in_order())
    found = [own] + [await gossip.fetch_newest(who) for who, _ in neighbours]
    trunks = [vector for vector in found if vector is not None]
    if not trunks:
        raise ExportRefusedError("every trunk has non-finite values")
    mean = await trio.to_thread.run_sync(lambda: torch.stack(trunks).mean(dim=0))
    return len(trunks), models.tensors_of(mean)


@dataclass(frozen=True, slots=True)
class LiveExperts:
    context: RunContext
    resources: Resources
    peer: ExpertPeer
    placing: ExpertPlacing

    async def state(self, uid: ExpertUID, tries: int = _TRIES) -> tuple[int, Mapping[str, Tensor]]:
        """Return an expert's step count and state from its host. Raises ExportRefusedError."""
        return await self._read(uid, part_of, part_name(uid), self.placing.expected, tries)

    async def parameters(self, uid: ExpertUID) -> tuple[int, Mapping[str, Tensor]]:
        """Like `state`, for the parameters."""
        return await self._read(uid, parameters_part, parameters_name(uid), self._specs, _TRIES)

    async def _read(
        self,
        uid: ExpertUID,
        own_part: Callable[[Expert], Part],
        name: str,
        specs: Mapping[str, TensorSpec],
        tries: int,
    ) -> tuple[int, Mapping[str, Tensor]]:
        resources = self.resources
        fetch = Fetch(resources.caller, resources.codec, specs, part=name, version=None)
        problem = ""
        for _ in range(tries):
            if problem:  # it may be moving to another host
                self.peer.search.refresh()
                await trio.sleep(self.context.run.settings(MoeSpec).refresh_s)
            own = self.peer.server.experts.get(uid)
            if own is not None and not own.replica:
                return await resources.compute.run_own(own_part(own).snapshot)
            hosts = [record.peer for record in self.peer.view.hosts(uid, trio.current_time())]
            try:
                state = await fetch.run(hosts)
            except FetchError as error:
                problem = str(error) if hosts else "it has no host"
                for host in hosts:
                    self.placing.suspect(host)
            else:
                return state.version, state.tensors
        raise ExportRefusedError(f"expert {uid} cannot be fetched: {problem}")

    async def final_state(self, uid: ExpertUID) -> Mapping[str, Tensor]:
        """Like `state` without retries, but a backup here may also have the final version."""
        kept = self.placing.kept.get(uid)
        if kept and kept.version == self.placing.core.safeguard.final_versions.get(uid):
            hosts = self.peer.view.hosts(uid, trio.current_time())
            read = self.placing.snapshots.tensors
            if not hosts and (state := await read(uid, kept.root, self.placing.expected)):
                return state
        return (await self.state(uid, tries=1))[1]

    def fix(self, versions: Mapping[ExpertUID, int]) -> None:
        """Keep the experts at their final versions. An empty mapping lets them train again."""
        self.placing.core.safeguard.final_versions = versions
        self.peer.server.is_final = bool(versions)

    def check_untrusted(self, parameters: Mapping[str, Tensor]) -> None:
        """Raise RemoteProtocolError unless these have the names and shapes of an expert's."""
        if expected_specs(parameters) != self._specs:
            raise RemoteProtocolError("an expert has other tensors than the run's")

    @property
    def _specs(self) -> dict[str, TensorSpec]:
        """Of an expert's parameters."""
        prefix = f"{PARAMETERS}/"
        state = self.placing.expected.items()
        return {name.removeprefix(prefix): spec for name, spec in state if name.startswith(prefix)}

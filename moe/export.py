"""Gathers the full model of a moe run from its nodes, for inference or to initialize another run."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch
import trio
from torch import Tensor

from murmura.moe.architecture import architecture_of
from murmura.moe.disk import part_name, part_of
from murmura.moe.info import TRUNK
from murmura.moe.peer import ExpertPeer
from murmura.moe.placing import ExpertPlacing
from murmura.moe.stored import step_facts
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.run import StartSpec, start_digest
from murmura.protocols.schema import encode
from murmura.swarm.export.stored_model import StoredModel, parameters_of
from murmura.swarm.export.writing import write_export
from murmura.swarm.gossip.models import Models
from murmura.swarm.gossip.peer import GossipPeer
from murmura.swarm.mode import ExportRefusedError, RunContext
from murmura.swarm.mode_info import AS_TRAINED, ExportOptions
from murmura.swarm.resources import Resources
from murmura.swarm.state.checkpoint import WHOLE
from murmura.swarm.state.checkpoint_tensors import write_checkpoint
from murmura.swarm.state.part import PartFacts
from murmura.swarm.state.transfer import Fetch, FetchError

_TRIES: Final = 8
"""Attempts per expert, with a DHT lookup between them."""


@dataclass(frozen=True, slots=True)
class Export:
    """Gathers the model on a training node."""

    context: RunContext
    resources: Resources
    peer: ExpertPeer
    placing: ExpertPlacing
    gossip: GossipPeer
    models: Models

    async def write(
        self, path: Path, *, checkpoint: bool, options: ExportOptions = AS_TRAINED
    ) -> dict[str, Any]:
        """Write the mean of the reachable trunks with every expert, and return a summary.

        Args:
          checkpoint: Also write a full checkpoint to this node's disk, for `[start]`.
        Raises:
          ExportRefusedError, DataError, OSError
        """
        run = self.context.run
        trunks = await self._trunks()
        step = self.models.learner.trained
        whole = None
        if checkpoint:
            step, own = await self.gossip.on_model(self.models.learner.snapshot)
            whole = _Whole(self.context, step, own)
        versions: list[int] = []

        async def load(uid: ExpertUID) -> Mapping[str, Tensor]:
            version, state = await self._expert(uid)
            versions.append(version)
            if whole is not None:
                await whole.add(part_name(uid), state)
            return parameters_of(state)

        def write() -> dict[str, Any]:
            trunk = self.models.tensors_of(torch.stack(trunks).mean(dim=0))
            tensors = architecture_of(run).assemble(
                trunk, lambda uid: trio.from_thread.run(load, uid)
            )
            about = {"moe": encode(run.table), "trunks": len(trunks), **step_facts(versions)}
            return write_export(path, run, StoredModel(step, tensors, about), options)

        facts = await trio.to_thread.run_sync(write)
        facts |= step_facts(versions)  # experts may be fetched only as they are written
        return facts if whole is None else facts | {"start": encode(await whole.finish())}

    async def _trunks(self) -> list[Tensor]:
        """With a recipe, trainers end with the same trunk, and the others' may be faulty."""
        own = await self.gossip.on_model(self.models.copy)
        neighbours = () if self.models.spec.recipe else self.gossip.core.neighbourhood.in_order()
        found = [own] + [await self.gossip.fetch_newest(who) for who, _ in neighbours]
        trunks = [vector for vector in found if vector is not None]
        if not trunks:
            raise ExportRefusedError("every trunk has non-finite values")
        return trunks

    async def _expert(self, uid: ExpertUID) -> tuple[int, Mapping[str, Tensor]]:
        """Return an expert's step count and state, from this node or its host."""
        own = self.peer.server.experts.get(uid)
        resources = self.resources
        if own is not None and not own.frozen and not own.replica:
            return await resources.compute.run_own(part_of(own).snapshot)
        fetch = Fetch(
            resources.caller,
            resources.codec,
            self.placing.expected,
            part=part_name(uid),
            version=None,
        )
        problem = "it has no host"
        for _ in range(_TRIES):
            hosts = [
                host_record.peer
                for host_record in self.peer.view.answering(uid, trio.current_time())
            ]
            try:
                state = await fetch.run(hosts)
            except FetchError as error:  # it may be moving to another host
                problem = str(error)
                self.peer.search.refresh()
                await trio.sleep(self.context.run.settings(MoeSpec).refresh_s)
                continue
            return state.version, state.tensors
        raise ExportRefusedError(f"expert {uid} cannot be fetched: {problem}")


class _Whole:
    """A full checkpoint being written. All files are named by the trunk's step, not the experts'."""

    def __init__(self, context: RunContext, step: int, trunk: Mapping[str, Tensor]) -> None:
        self.step = step
        self._context = context
        self._trunk = trunk
        self._files: dict[str, str] = {}
        """Part -> SHA-256."""

    async def add(self, part: str, state: Mapping[str, Tensor]) -> None:
        context = self._context
        write = functools.partial(
            write_checkpoint,
            context.folder / WHOLE,
            context.run.run_id,
            part,
            self.step,
            state,
            PartFacts(),
            now_unix_s=context.unix_s(),
        )
        self._files[part] = (await trio.to_thread.run_sync(write)).manifest.sha256

    async def finish(self) -> StartSpec:
        """Write the trunk, and return the spec that identifies the full checkpoint."""
        if not self.step:
            raise ExportRefusedError("there is no trained model to checkpoint yet")
        await self.add(TRUNK, self._trunk)
        run = str(self._context.run.run_id)
        return StartSpec(run=run, step=self.step, sha256=start_digest(self._files))

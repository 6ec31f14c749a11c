"""Gathers the full model of a moe run from its nodes, for inference or to initialize another run."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import trio
from torch import Tensor

from murmura.moe.planning.info import TRUNK
from murmura.moe.result.gathering import LiveExperts, mean_trunk
from murmura.moe.result.outcome import Outcome
from murmura.moe.result.stored import step_facts
from murmura.moe.storage.disk import part_name
from murmura.moe.trunk.architecture import architecture_of
from murmura.protocols.moe.result.setbacks import flaw_of
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.run import RunSpec, StartSpec, start_digest
from murmura.protocols.schema import encode
from murmura.swarm.gossip.models import Models
from murmura.swarm.gossip.peer import GossipPeer
from murmura.swarm.mode import ExportRefusedError, RunContext, StageMissingError
from murmura.swarm.mode_info import AS_TRAINED, ExportOptions
from murmura.swarm.results.export.stored_model import StoredModel, parameters_of
from murmura.swarm.results.export.writing import write_export
from murmura.swarm.runtime.state.checkpoint import WHOLE
from murmura.swarm.runtime.state.checkpoint_tensors import write_checkpoint
from murmura.swarm.runtime.state.part import PartFacts


@dataclass(frozen=True, slots=True)
class Export:
    """Gathers the model on a training node."""

    experts: LiveExperts
    gossip: GossipPeer
    models: Models

    async def write(
        self, path: Path, *, checkpoint: bool, options: ExportOptions = AS_TRAINED, flaw: str = ""
    ) -> dict[str, Any]:
        """Write the mean of the reachable trunks with every expert, and return a summary.

        Args:
          checkpoint: Also write a full checkpoint to this node's disk, for `[start]`.
          flaw: See `StoredModel`.
        Raises:
          ExportRefusedError, DataError, OSError
        """
        trunks, trunk = await mean_trunk(self.gossip, self.models)
        step = self.models.learner.trained
        whole = None
        if checkpoint:
            step, own = await self.gossip.on_model(self.models.learner.snapshot)
            whole = _Whole(self.experts.context, step, own)
        versions: list[int] = []

        async def load(uid: ExpertUID) -> Mapping[str, Tensor]:
            version, state = await self.experts.state(uid)
            versions.append(version)
            if whole is not None:
                await whole.add(part_name(uid), state)
            return parameters_of(state)

        model = StoredModel(step, trunk, {"trunks": trunks}, flaw=flaw)
        facts = await _write(path, self.experts.context.run, model, load, versions, options=options)
        return facts if whole is None else facts | {"start": encode(await whole.finish())}

    async def checkpoint_final(self) -> StartSpec:
        """Write a full checkpoint with the final experts. Raises ExportRefusedError, OSError."""
        whole = _Whole(
            self.experts.context, *await self.gossip.on_model(self.models.learner.snapshot)
        )
        for uid in self.experts.placing.core.uids:
            version, state = await self.experts.state(uid)
            if version < self.experts.placing.core.safeguard.final_versions.get(uid, 0):
                raise ExportRefusedError(f"the host of expert {uid} lacks its final state")
            await whole.add(part_name(uid), state)
        return await whole.finish()


async def write_final(outcome: Outcome, path: Path, options: ExportOptions) -> dict[str, Any]:
    """Write exactly the recorded final model. Raises ExportRefusedError, DataError, OSError."""
    run = outcome.experts.context.run
    final = outcome.ending.model
    assert final is not None

    async def load(part: ExpertUID | None) -> Mapping[str, Tensor]:
        parameters = await outcome.ending.load(part)
        if parameters is None or outcome.ending.model is not final:
            raise StageMissingError(f"no member has the final state of {outcome.describe([part])}")
        return parameters

    flaw = flaw_of(outcome.missing.notes.setbacks)
    model = StoredModel(run.training.steps, await load(None), {"trunks": final.trunks}, flaw=flaw)
    return await _write(path, run, model, load, final.versions, options=options)


async def _write(
    path: Path,
    run: RunSpec,
    trunk: StoredModel,
    load: Callable[[ExpertUID], Awaitable[Mapping[str, Tensor]]],
    versions: Sequence[int],
    *,
    options: ExportOptions,
) -> dict[str, Any]:
    """Experts may be loaded only as they are written, so `versions` may grow until the end."""

    def write() -> dict[str, Any]:
        tensors = architecture_of(run).assemble(
            trunk.parameters, lambda uid: trio.from_thread.run(load, uid)
        )
        about = {"moe": encode(run.table), **trunk.about, **step_facts(versions)}
        return write_export(path, run, replace(trunk, parameters=tensors, about=about), options)

    return await trio.to_thread.run_sync(write) | step_facts(versions)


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

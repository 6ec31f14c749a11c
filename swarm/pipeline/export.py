"""Gather a trained model from the swarm: every stage's parameters, all of the same step."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio
from torch import Tensor

from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.protocols.validation import Validation
from murmura.swarm.learner.saving import describe, save_model
from murmura.swarm.pipeline.best import wire_name
from murmura.swarm.pipeline.hosted_stage import HostedStage
from murmura.swarm.pipeline.parts import part_name, stage_specs
from murmura.swarm.pipeline.peer import PipelinePeer
from murmura.swarm.resources import Resources
from murmura.swarm.state.best import BestStore
from murmura.swarm.state.best_files import BestPart
from murmura.swarm.state.checkpoint import CheckpointRefusedError
from murmura.swarm.state.export import check_stages
from murmura.swarm.state.snapshot import expected_specs
from murmura.swarm.state.stored_model import StoredModel, parameters_of
from murmura.swarm.state.transfer import Fetch, FetchError

_TRIES: Final = 20
"""Stages commit within milliseconds of each other, so a second look usually finds them all at one step."""


async def export_run(
    peer: PipelinePeer, resources: Resources, path: Path, *, merge: bool = False, dtype: str = ""
) -> dict[str, Any]:
    """Write the model as people keep it. Raises FetchError, and OSError and DataError from writing.

    Args:
      merge: write the whole model also where adapters are trained.
    """
    problem = "no stage has a member"
    for _ in range(_TRIES):
        try:
            step, gathered = await _gather(peer, resources)
        except FetchError as error:
            problem = str(error)
            await trio.sleep(0.25)
            continue
        write = partial(_write, path, peer.run_spec, merge=merge, dtype=dtype)
        return await resources.codec.run_own(write, StoredModel(step, gathered))
    raise FetchError(f"the model could not be gathered: {problem}")


async def export_best(
    peer: PipelinePeer,
    resources: Resources,
    store: BestStore,
    path: Path,
    *,
    merge: bool,
    dtype: str,
) -> dict[str, Any]:
    """Write the model with the lowest validation loss. Raises what `export_run` raises."""
    if (best := store.history.best) is None:
        raise FetchError("no model has been evaluated yet")
    pipeline, about = pipeline_of(peer.run_spec), {"validation_loss": best.loss}
    if best.step == pipeline.steps:
        return await export_run(peer, resources, path, merge=merge, dtype=dtype) | about
    parameters: dict[str, Tensor] = {}
    for stage in range(pipeline.stages):
        parameters |= await _best_stage(peer, resources, store, stage, best)
    write = partial(_write, path, peer.run_spec, merge=merge, dtype=dtype)
    return await resources.codec.run_own(write, StoredModel(best.step, parameters, about))


async def _best_stage(
    peer: PipelinePeer, resources: Resources, store: BestStore, stage: int, best: Validation
) -> Mapping[str, Tensor]:
    part = BestPart(part_name(stage), best)
    with suppress(CheckpointRefusedError):
        return await trio.to_thread.run_sync(store.load, part)
    specs = await resources.compute.run_own(
        lambda: expected_specs(HostedStage(peer.run_spec, stage).parameters())
    )
    # A member that has since moved to another stage may be the only one that retains this one.
    members = sorted(peer.ledger.view.members, key=lambda member: member.stage != stage)
    fetch = Fetch(resources.caller, resources.codec, specs, part=wire_name(part), version=best.step)
    try:
        return (await fetch.run([m.peer for m in members if m.peer != peer.me])).tensors
    except FetchError as error:
        raise FetchError(
            f"no member supplied stage {stage} of step {best.step}, the best that this node has"
            f" seen; its hosts may have left, or this node joined after a better step ({error})"
        ) from error


def _write(
    path: Path, run: RunSpec, model: StoredModel, *, merge: bool, dtype: str
) -> dict[str, Any]:
    check_stages(run, model.parameters)
    about = describe(run, model.step) | dict(model.about)
    size_bytes = save_model(path, run, model.parameters, about, merge=merge, dtype=dtype)
    return {"path": str(path), "step": model.step, **model.about, "bytes": size_bytes}


async def _gather(peer: PipelinePeer, resources: Resources) -> tuple[int, dict[str, Tensor]]:
    """Return (step, parameters of all stages). Raises FetchError when stages are at different steps."""
    parameters: dict[str, Tensor] = {}
    record = peer.ledger.record
    step = record.step if record is not None else 0
    for stage in range(pipeline_of(peer.run_spec).stages):
        parameters |= parameters_of(await _stage_tensors(peer, resources, stage, step))
    return step, parameters


async def _stage_tensors(
    peer: PipelinePeer, resources: Resources, stage: int, step: int
) -> dict[str, Tensor]:
    compute = resources.compute
    hosted = peer.state.complete
    if hosted is not None and hosted.stage == stage:
        tensors: dict[str, Tensor] = await compute.run_own(hosted.snapshot)
        if int(tensors["step"]) == step:
            return tensors
        raise FetchError("this node's stage went on to the next step")
    specs = await compute.run_own(lambda: stage_specs(HostedStage(peer.run_spec, stage)))
    donors = [member.peer for member in peer.ledger.view.replicas(stage) if member.peer != peer.me]
    fetch = Fetch(resources.caller, resources.codec, specs, part=part_name(stage), version=step)
    return dict((await fetch.run(donors)).tensors)

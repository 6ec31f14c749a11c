"""Starts a moe run from another moe run's full checkpoint: required tensors and file validation."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

from murmura.moe.planning.info import TRUNK
from murmura.moe.storage.disk import part_name
from murmura.moe.trunk.architecture import architecture_of
from murmura.protocols.frames import TensorSpec
from murmura.protocols.moe.settings import grids_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.state.checkpoint import Checkpoint
from murmura.swarm.runtime.state.initial import StartMisfitError, check_whole
from murmura.swarm.runtime.state.snapshot import expected_specs


def check_start(run: RunSpec, checkpoints: Collection[Checkpoint]) -> None:
    """Check that these files provide the run's trunk and experts. Raises StartMisfitError."""
    try:
        needs = part_specs(run)
    except DataError:  # the model's files are not here yet; a node checks again at startup
        return
    found = {checkpoint.manifest.part: checkpoint for checkpoint in checkpoints}
    for odd in sorted(needs.keys() ^ found.keys()):
        has, lacks = (
            ("the checkpoint", "this run") if odd in found else ("this run", "the checkpoint")
        )
        raise StartMisfitError(f"{has} has {odd}, which {lacks} lacks: the grids or layers differ")
    stored = _gate_of(tensor.name for tensor in found[TRUNK].manifest.tensors)
    if stored != (wanted := _gate_of(needs[TRUNK])):
        raise StartMisfitError(
            f"the routers differ: the checkpoint needs {stored}, but this run has {wanted}"
        )
    for part, specs in needs.items():
        check_whole(specs, [found[part]])


def part_specs(run: RunSpec) -> dict[str, dict[str, TensorSpec]]:
    """Return the specs of the full training state of every part of a moe run."""
    architecture = architecture_of(run)
    trunk = _specs(run, architecture.build_outline())
    uids = [uid for grid in grids_of(run) for uid in grid.uids()]
    expert = _specs(run, architecture.build_expert(uids[0]))
    return {TRUNK: trunk} | {part_name(uid): expert for uid in uids}


def _gate_of(tensors: Iterable[str]) -> str:
    """Return the settings that give a trunk these tensors. `top-k` and `compete` share their gates."""
    names = {name.partition(".mlp.gate.")[2] for name in tensors}
    if "embeddings" in names:
        return 'moe.router = "x-moe"'
    scores = "cosine" if "log_temperature" in names else "product"
    return f'moe.router = "top-k" or "compete" with moe.scores = "{scores}"'


def _specs(run: RunSpec, module: Any) -> dict[str, TensorSpec]:
    return expected_specs(HostedModule(module, run.optimizer).state())

"""What a moe run is said to take is what it has."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any, cast

import pytest
from torch import nn

from murmura.moe.planning.forecast import forecast
from murmura.moe.trunk.architecture import architecture_of
from murmura.moe.trunk.model import build_feed_forward, build_remote
from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.moe.settings import grids_of
from murmura.protocols.run import RunSpec
from murmura.protocols.run.optimizer import AdamWSpec, MuonSpec, OptimizerSpec, SgdSpec
from murmura.swarm.runtime.hosting.module import HostedModule
from testkit.moe.huggingface.runs import published_run
from testkit.moe.keepers import MODEL, SPEC, SPEC_OF_RUN, UIDS


@pytest.mark.parametrize(
    "table",
    [{}, {"scores": "cosine"}, {"router": "x-moe"}, {"router": "x-moe", "grid": (2, 1, 2)}],
)
def test_parameters_are_counted_without_torch(table: dict[str, Any]) -> None:
    spec = dataclasses.replace(SPEC, **table)
    trunk, expert = forecast(dataclasses.replace(SPEC_OF_RUN, table=spec))
    built = build_remote(MODEL, spec, 1, cast("Any", None))
    assert trunk.parameters == sum(p.numel() for p in built.parameters())
    one = build_feed_forward(MODEL, spec, UIDS[0], 1)
    assert expert.parameters == sum(p.numel() for p in one.parameters())
    assert expert.name == "each of 4 experts"


@pytest.mark.parametrize(
    "optimizer", [AdamWSpec(), AdamWSpec(state_bits=8), SgdSpec(kind="sgd"), MuonSpec(kind="muon")]
)
def test_the_optimizer_state_is_counted_as_it_is_stored(optimizer: OptimizerSpec) -> None:
    _, expert = forecast(dataclasses.replace(SPEC_OF_RUN, optimizer=optimizer))
    hosted = HostedModule(build_feed_forward(MODEL, SPEC, UIDS[0], 1).float(), optimizer)
    state = (
        sum(tensor.nbytes for tensor in hosted.state(compact=True).values()) / hosted.flat.nbytes
    )
    vectors = expert.device_bytes / (expert.parameters * DTYPE_BYTES[MODEL.dtype])
    assert vectors == pytest.approx(state + 1, abs=0.02)  # and the gradient


def state_bytes(module: nn.Module, run: RunSpec) -> int:
    """With the gradient."""
    hosted = HostedModule(module, run.optimizer)
    return hosted.flat.nbytes + sum(each.nbytes for each in hosted.state(compact=True).values())


def test_a_trunk_has_a_second_moment_only_outside_muons_matrices() -> None:
    wide = dataclasses.replace(MODEL, width=256)
    run = dataclasses.replace(SPEC_OF_RUN, model=wide, optimizer=MuonSpec(kind="muon"))
    held = state_bytes(build_remote(wide, SPEC, 1, cast("Any", None)), run)
    assert held <= forecast(run)[0].device_bytes <= 1.02 * held


@pytest.mark.parametrize("expert_scale", [0.0, 0.1])
def test_a_gated_expert_has_a_second_moment_only_if_it_uses_adam(
    tmp_path: Path, expert_scale: float
) -> None:
    optimizer = MuonSpec(kind="muon", experts=True, expert_scale=expert_scale)
    run = dataclasses.replace(published_run(tmp_path), optimizer=optimizer)
    expert = architecture_of(run).build_expert(next(grids_of(run)[0].uids()))
    assert forecast(run)[1].device_bytes == pytest.approx(state_bytes(expert, run), abs=8)

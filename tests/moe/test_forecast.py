"""What a moe run is said to take is what it has."""

from __future__ import annotations

import dataclasses
from typing import Any, cast

import pytest

from murmura.moe.forecast import forecast
from murmura.moe.model import build_feed_forward, build_remote
from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.run.optimizer import AdamWSpec, MuonSpec, OptimizerSpec, SgdSpec
from murmura.swarm.hosting.module import HostedModule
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
    state = sum(tensor.nbytes for tensor in hosted.state().values()) / hosted.flat.nbytes
    vectors = expert.device_bytes / (expert.parameters * DTYPE_BYTES[MODEL.dtype])
    assert vectors == pytest.approx(state + 1, abs=0.02)  # and the gradient

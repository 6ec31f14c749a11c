"""Whether a moe run can begin from a whole checkpoint of another one."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest
import torch

from murmura.moe.planning.info import TRUNK, checkpoint_parts
from murmura.moe.storage.start import check_start, part_specs
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.state.checkpoint import Checkpoint
from murmura.swarm.runtime.state.checkpoint_tensors import write_checkpoint
from murmura.swarm.runtime.state.initial import StartMisfitError
from murmura.swarm.runtime.state.part import PartFacts
from testkit.moe.keepers import SPEC, SPEC_OF_RUN

DTYPES = {"float32": torch.float32, "int64": torch.int64}


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> list[Checkpoint]:
    folder = tmp_path_factory.mktemp("whole")
    return [
        write_checkpoint(
            folder, SPEC_OF_RUN.run_id, part, 7,
            {name: torch.zeros(spec.shape, dtype=DTYPES[spec.dtype]) for name, spec in specs.items()},
            PartFacts(), now_unix_s=1.0,
        )
        for part, specs in part_specs(SPEC_OF_RUN).items()
    ]  # fmt: skip


def other(**table: object) -> RunSpec:
    return dataclasses.replace(SPEC_OF_RUN, table=dataclasses.replace(SPEC, **table))  # type: ignore[arg-type]


def test_a_whole_checkpoint_has_a_trunk_and_every_expert(whole: list[Checkpoint]) -> None:
    parts = checkpoint_parts(SPEC_OF_RUN)
    assert parts == (TRUNK, *(f"expert/ffn0.{row}.{column}" for row in (0, 1) for column in (0, 1)))
    assert {checkpoint.manifest.part for checkpoint in whole} == set(parts)
    check_start(SPEC_OF_RUN, whole)


@pytest.mark.parametrize(
    ("table", "says"),
    [
        ({"hidden": 16}, r"down.weight' is float32 of shape \[8, 8\]"),
        ({"grid": (2, 3)}, "this run has expert/ffn0.0.2, which the checkpoint lacks"),
        ({"grid": (2, 1)}, "checkpoint has expert/ffn0.0.1, which this run lacks"),
    ],
)
def test_another_grid_or_width_does_not_fit(
    whole: list[Checkpoint], table: dict[str, object], says: str
) -> None:
    with pytest.raises(StartMisfitError, match=says):
        check_start(other(**table), whole)


@pytest.mark.parametrize(
    ("table", "has"),
    [({"router": "x-moe"}, 'moe.router = "x-moe"'), ({"scores": "cosine"}, '.*scores = "cosine"')],
)
def test_another_gate_is_refused_with_the_settings_of_both(
    whole: list[Checkpoint], table: dict[str, object], has: str
) -> None:
    with pytest.raises(StartMisfitError, match=f'needs .*"product", but this run has {has}'):
        check_start(other(**table), whole)


def test_compete_has_the_tensors_of_the_default_router() -> None:
    assert part_specs(other(router="compete")) == part_specs(SPEC_OF_RUN)


def test_without_one_expert_it_is_not_whole(whole: list[Checkpoint], tmp_path: Path) -> None:
    with pytest.raises(StartMisfitError, match=r"expert/ffn0\.1\.1"):
        check_start(SPEC_OF_RUN, whole[:-1])

"""Whole swarms with the limits scaled down until a tiny stage counts as large and slow."""

from __future__ import annotations

import dataclasses
import random
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import trio

from murmura.protocols.models.state import StateFetch
from murmura.protocols.run import DeadlineSpec, RunSpec
from murmura.protocols.schema import SchemaError
from murmura.swarm.inputs.models.cut import Cut, layers_for_memory
from murmura.swarm.pipeline.export import export_run
from murmura.swarm.pipeline.planning.sizing import placement_of
from murmura.swarm.pipeline.reduction import all_reduce as reduction
from murmura.swarm.pipeline.stage import state as stage_state
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.stage.parts import parameter_specs
from murmura.swarm.results.export.single_file import read_export
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.progress import advance
from testkit import virtual_time
from testkit.swarm.pipeline.small_swarm import open_swarm, small_run

pytestmark = pytest.mark.trio


def with_layers(run: RunSpec, *layers: int) -> RunSpec:
    return dataclasses.replace(run, table=dataclasses.replace(run.table, layers=layers))


def test_stages_are_sized_for_unequal_machines() -> None:
    def cost(cut: Cut) -> int:
        return 10 * len(cut.layers) + 20 * cut.is_last

    assert layers_for_memory(12, (40, 160, 80), cost) == (2, 8, 2)
    assert layers_for_memory(12, (10, 100, 30), cost) == (1, 10, 1)
    with pytest.raises(ValueError, match="does not fit"):
        layers_for_memory(12, (10, 99, 30), cost)


@pytest.mark.parametrize("layers", [(3,), (1, 1), (1, 1, 1)])
def test_layers_must_match_stages_and_model(layers: tuple[int, ...]) -> None:
    with pytest.raises(SchemaError, match="add up"):
        with_layers(small_run(), *layers)


def test_limits_are_sent_only_in_runs_that_opt_in() -> None:
    run, rng = small_run(), random.Random(0)
    assert placement_of(run, None, (1,), rng) == (1, ())
    assert placement_of(with_layers(run, 2, 1), None, (1,), rng) == (None, (1,))
    assert placement_of(with_layers(run, 2, 1), None, (1, 0), rng) == (None, ())
    assert placement_of(with_layers(run, 1, 2), None, (1, 0), rng) == (None, (1, 0))


@pytest.mark.slow
def test_a_stage_is_described_without_memory_for_it() -> None:
    run: Any = small_run()
    run = dataclasses.replace(run, model=dataclasses.replace(run.model, width=1 << 16))
    assert sum(spec.byte_count for spec in parameter_specs(run, 0).values()) > 800e9


def test_a_large_machine_makes_room_for_a_small_one() -> None:
    async def main() -> None:
        async with open_swarm(with_layers(small_run(replicas=1, steps=2), 1, 2)) as swarm:
            large, small = await swarm.node(), await swarm.node(fits=(0,))
            await swarm.finished()
            assert (swarm.member_of(0), swarm.member_of(1)) == (small, large)
            assert small.peer.host is not None
            assert not any("layers.1." in name for name in small.peer.host.stage.parameters())
            swarm.check_equals_reference()

    virtual_time.run(main)


@pytest.mark.slow
def test_calls_and_reductions_outlast_the_ceiling(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        loss, pull = HostedStage.loss, reduction.Reduction._pull
        computed = []

        def slow_loss(*args: Any, **options: Any) -> Any:
            computed.append(options["count"])
            for _ in range(50):
                time.sleep(0.1)
                advance()
            return loss(*args, **options)

        async def slow_pull(*args: Any, **options: Any) -> Any:
            await trio.sleep(0.2)
            return await pull(*args, **options)

        monkeypatch.setattr(HostedStage, "loss", slow_loss)
        monkeypatch.setattr(reduction.Reduction, "_pull", slow_pull)
        monkeypatch.setattr(reduction, "CHUNK_BYTES", 1536)
        run = small_run(stages=1, steps=1, microbatches=1)
        run = dataclasses.replace(run, deadlines=DeadlineSpec(floor_s=2.0, ceiling_s=2.0))
        async with open_swarm(run) as swarm:
            members = [await swarm.node(train=False) for _ in range(2)]
            trainer = await swarm.node(observer=True)
            await swarm.finished()
            swarm.check_equals_reference()
            assert computed == [True]
            assert [member.peer.expulsions for member in members] == [0, 0]
            assert trainer.resources is not None
            assert trainer.resources.caller.statistics().services["progress"].calls > 0

    trio.run(main)


@pytest.mark.slow
def test_a_newcomer_catches_up_from_disk(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    async def main() -> None:
        monkeypatch.setattr(spool, "LARGE_BYTES", 1)
        monkeypatch.setattr(stage_state, "StateFetch", partial(StateFetch, kept_bytes_max=1))
        fetch = stage_state.StageState._fetch_from

        async def slow_fetch(*args: Any) -> Any:
            await swarm.until_step(swarm.step + 4)
            return await fetch(*args)

        monkeypatch.setattr(stage_state.StageState, "_fetch_from", slow_fetch)
        async with open_swarm(small_run(stages=1, replicas=1, steps=100_000)) as swarm:
            first = await swarm.node(folder=tmp_path)
            await swarm.until_step(1)
            joiner = await swarm.node(folder=tmp_path, train=False)
            await swarm.until(joiner.serving.is_set)
            await first.peer.come_to_rest()
            # The joiner cannot come to rest if it has reduced a step that the first will not commit.
            await swarm.until(lambda: joiner.peer.ledger.record == first.peer.ledger.record)
            await joiner.peer.state.settled()
            assert swarm.parameters()  # compares the replicas

    virtual_time.run(main)


@pytest.mark.slow
def test_a_live_export_is_of_one_step(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    async def main() -> None:
        monkeypatch.setattr(spool, "LARGE_BYTES", 1)
        history: dict[int, dict[str, torch.Tensor]] = {}
        apply = HostedStage.apply_step

        def recording(stage: HostedStage, *args: Any, **options: Any) -> None:
            apply(stage, *args, **options)
            history.setdefault(stage.version, {}).update(stage.parameters())

        monkeypatch.setattr(HostedStage, "apply_step", recording)
        async with open_swarm(small_run(replicas=1, steps=100_000, microbatches=1)) as swarm:
            members = [await swarm.node(folder=tmp_path) for _ in range(2)]
            exporter = await swarm.node(observer=True)
            await swarm.until(lambda: exporter.journal and exporter.journal[-1].step)
            for member in members:  # several steps pass during each call
                swarm.network.link(member.peer_id, exporter.peer_id).delay_s = 0.05
            monkeypatch.delattr(HostedStage, "__init__")  # no foreign stage is built
            assert exporter.resources is not None
            facts = await export_run(exporter.peer, exporter.resources, tmp_path / "model")
            received = exporter.resources.caller.statistics().services["state"].bytes_received
        torch.testing.assert_close(
            read_export(tmp_path / "model")[1], history[facts["step"]], rtol=0, atol=0
        )
        assert received < 1.5 * facts["bytes"]  # no optimizer state

    virtual_time.run(main)

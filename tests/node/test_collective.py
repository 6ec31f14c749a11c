"""The mode `collective` in whole nodes on the in-memory network: it ends, is kept on disk, and goes on from there."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
import trio
from safetensors.torch import load_file

from murmura.node.daemon.training.service import TrainingService
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.collective.mode import CollectiveMode
from murmura.swarm.collective.replica import OUTER
from murmura.swarm.runtime.state.checkpoint import FOLDER, scan
from murmura.swarm.runtime.state.start import whole_starts
from testkit.node.collective_runs import RUN, STEPS, finished, play, train, until
from testkit.node.nodes import World, invite_of

pytestmark = pytest.mark.trio


async def pair(world: World, run_file: Path) -> list[TrainingService]:
    first = await world.node("one", run=str(run_file), threads=1, nice=0)
    second = await world.node("two", join=invite_of(first), threads=1, nice=0)
    await second.joining.run_known.wait()
    return [await train(world, first), await train(world, second)]


def test_two_nodes_end_with_one_model_which_is_kept_and_prolonged(tmp_path: Path) -> None:
    run_file, models = tmp_path / "first.toml", []
    run_file.write_text(RUN.replace("[collective]", "[collective]\npeers_to_start = 2"))
    run_id = read_run_file(run_file).run_id

    async def first_run(world: World) -> None:
        for index, service in enumerate(await pair(world, run_file)):
            status = await until(service, finished)
            assert status["step"] == STEPS
            assert status["group"] == 2
            assert status["waiting_for"].startswith("nothing")
            path = tmp_path / f"{index}.safetensors"
            await service.export(path, {})
            models.append(load_file(path))

    async def again(world: World) -> None:
        """Both lost power after the end: they are where they were."""
        for service in await pair(world, run_file):
            status = await until(service, finished)
            assert status["step"] == STEPS
            assert status["steps_trained"] == 0
            await service.export(tmp_path / "again.safetensors", {})
            assert same(load_file(tmp_path / "again.safetensors"), models[0])

    play(tmp_path, first_run)
    assert same(*models)
    play(tmp_path, again)

    folder = next(tmp_path.glob(f"one/**/{run_id}/{FOLDER}"))
    (start, *_) = whole_starts(run_id, scan(folder, run_id)[0], (OUTER,))
    assert start.step == STEPS
    longer = tmp_path / "longer.toml"
    longer.write_text(
        RUN.replace(f"steps = {STEPS}", f"steps = {STEPS + 10}").replace(
            "fragments = 2", "fragments = 3"
        )
        + f'[start]\nrun = "{start.run}"\nstep = {start.step}\nsha256 = "{start.sha256}"\n'
    )

    async def prolonged(world: World) -> None:
        found = [await until(service, finished) for service in await pair(world, longer)]
        assert [status["step"] for status in found] == [STEPS + 10] * 2
        # Who is called to a round skips steps, and who comes when the other one is done has none left.
        assert 1 <= max(status["steps_trained"] for status in found) <= 10

    play(tmp_path, prolonged)


def same(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> bool:
    return all(torch.equal(tensor, other[name]) for name, tensor in one.items())


def test_the_start_waits_for_a_member_that_is_still_loading(tmp_path, monkeypatch):
    run_file = tmp_path / "run.toml"
    run_file.write_text(RUN.replace("[collective]", "[collective]\npeers_to_start = 2"))
    open_model, modes, may_load = CollectiveMode._open_model, [], trio.Event()

    async def second_is_slow(mode, *arguments):
        modes.append(mode)
        if len(modes) == 2:
            await may_load.wait()
        return await open_model(mode, *arguments)

    monkeypatch.setattr(CollectiveMode, "_open_model", second_is_slow)

    async def script(world):
        services = await pair(world, run_file)
        await until(services[0], lambda _: len(modes) == 2 and modes[0]._peer and modes[0]._claims)
        await until(
            services[0], lambda _: modes[0]._peer.core.state.ready
        )  # either node may load first
        await trio.sleep(2.0)
        waiting = modes[0].progress()
        assert (waiting.step, waiting.waiting_for) == (0, "1 more peer before starting")
        may_load.set()
        for service in services:
            assert (await until(service, finished))["group"] == 2

    play(tmp_path, script)

"""A member that arrives after the end exports the model without having the data."""

import re

import pytest
import torch
import trio
import trio.lowlevel
from safetensors.torch import load_file

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.daemon.files.run_end import RunEnd
from testkit.node.collective_runs import finished, play, until
from testkit.node.short_runs import TABLES, export, write_run
from tests.node import own_data_runs
from tests.node.own_data_runs import start

pytestmark = pytest.mark.trio


def assert_same(folder, *names):
    torch.testing.assert_close(*(load_file(folder / name) for name in names), rtol=0, atol=0)


def arrive_late(folder, **flags):
    """The run is public, so that its data is not shared."""

    async def script(world):
        node, first = await start(world, "one", private=False)
        await until(first, finished)
        await first.export(folder / "first", {})
        _, late = await start(world, "late", node, **flags)
        assert (await until(late, finished))["problems"] == []
        await late.export(folder / "fetched", {})
        assert not node.machine.guard.faults()

    play(folder, script)
    assert_same(folder, "first", "fetched")
    assert not list(folder.glob("late/runs/*/*text"))


@pytest.mark.sampled
@pytest.mark.parametrize("lack", ["not allowed", "not shared", "not found"])
@pytest.mark.parametrize("mode", TABLES)
def test_a_late_member_gets_the_final_model(tmp_path, mode, lack):
    write_run(tmp_path, mode)
    if lack == "not shared":
        table, file = re.compile(r"(?ms)^\[data\].*?(?=^\[model\])"), tmp_path / "run.toml"
        data = table.search(run_file_for(str(tmp_path / "text.txt"), context=16))[0]
        file.write_text(table.sub(data, file.read_text()))
    arrive_late(tmp_path, **({"data": str(tmp_path / "nothing")} if lack == "not found" else {}))
    if mode in ("collective", "gossip"):
        assert export(tmp_path, node="late") == 0
        assert_same(tmp_path, "first", "offline")


@pytest.mark.parametrize("own", [False, True])
@pytest.mark.slow
def test_it_works_for_the_runs_that_new_writes(tmp_path, own):
    text = own_data_runs.write_text(tmp_path, "one", 100)
    if own:
        own_data_runs.write_run(tmp_path, text)
    else:
        (tmp_path / "run.toml").write_text(run_file_for(str(text), context=16, tokens=2000))
    arrive_late(tmp_path)


@pytest.mark.parametrize("mode", ["collective", "gossip"])
@pytest.mark.sampled
@pytest.mark.guard
def test_a_false_report_of_the_end_does_not_make_it_a_trainer(tmp_path, monkeypatch, mode):
    text = own_data_runs.write_text(tmp_path, "one", 100)
    own_data_runs.write_run(tmp_path, text, mode=mode, members=2)
    monkeypatch.setattr(RunEnd, "wait", staticmethod(trio.lowlevel.checkpoint))

    async def script(world):
        node, first = await start(world, "one")
        _, early = await start(world, "early", node)
        await until(early, lambda status: status["waiting_for"])
        await trio.sleep(20)
        assert (first.status()["peers"], early.status()["step"]) == (1, 0)
        assert early.status()["problems"]
        await start(world, "two", node, data=str(text))
        await until(early, finished)

    play(tmp_path, script)

"""Pruning and removing runs that have really trained."""

import json
from dataclasses import replace

import pytest

from murmura.node.commands.cli.entry import run as cli
from murmura.node.stored.runs import stored_runs
from murmura.swarm.runtime.state.checkpoint import verify
from murmura.swarm.runtime.state.start import checkpoints_for, whole_here, whole_starts
from testkit.node.collective_runs import finished, play, until
from testkit.node.short_runs import STEPS, TABLES, assert_equals_live, export, finish, start

pytestmark = pytest.mark.slow


def runs(folder, *words):
    return cli(["runs", *words, "--state-dir", str(folder / "one")])


def stored(folder):
    return next(run for run in stored_runs(folder / "one") if run.spec.name == "final")


@pytest.mark.parametrize("mode", TABLES)
def test_a_pruned_run_exports_and_resumes_with_the_same_model(tmp_path, capsys, mode):
    finish(tmp_path, mode)
    before = stored(tmp_path).checkpoints
    assert runs(tmp_path, "prune", "--yes") == 0
    assert len(stored(tmp_path).checkpoints) < len(before)
    capsys.readouterr()
    assert runs(tmp_path, "--json") == 0
    (row,) = json.loads(capsys.readouterr().out)["runs"]
    assert (row["state"], row["step"]) == ("finished", STEPS)
    assert export(tmp_path, "--run", "final") == 0
    assert_equals_live(tmp_path)

    async def resume(world):
        _, service = await start(world, "one")
        await until(service, finished)
        await service.export(tmp_path / "live", {})

    play(tmp_path, resume)
    assert_equals_live(tmp_path)


@pytest.mark.guard
def test_checkpoints_stay_if_the_newest_is_damaged_or_another_run_starts_from_them(tmp_path):
    finish(tmp_path, "gossip")
    run = stored(tmp_path)
    newest = run.checkpoints[0].file
    intact = newest.read_bytes()
    newest.write_bytes(intact[::-1])
    assert runs(tmp_path, "prune", "--yes") == 0
    assert stored(tmp_path).checkpoints == run.checkpoints
    newest.write_bytes(intact)

    oldest = whole_starts(run.run_id, run.checkpoints, ["model"])[-1]
    heir = replace(run.spec, name="heir", start=oldest)
    folder = run.folder.with_name(str(heir.run_id))
    folder.mkdir()
    (folder / "run.msgpack").write_bytes(heir.canonical_bytes())
    for verb in ("prune", "rm"):
        assert runs(tmp_path, verb, "final", "--yes") == 0
        verify(*whole_here(oldest, checkpoints_for(oldest, folder)))
    assert not run.folder.exists()

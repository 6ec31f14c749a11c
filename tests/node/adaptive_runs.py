"""Runs whose rounds adapt to their members, on nodes in memory."""

from collections import defaultdict

import pytest
import trio

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.collective import planner
from murmura.protocols.collective.adaptive.local_work import LocalWork
from murmura.swarm.collective.peer import CollectivePeer
from testkit.node.collective_runs import finished, until
from testkit.swarm.data.corpus.runs import edited

BATCH, CONTEXT, STEPS = 4, 16, 24


def write_run(folder, *, steps=STEPS, peers=1, tail="", **keys):
    folder.mkdir(exist_ok=True)
    (folder / "text.txt").write_text(" ".join(map(str, range(2000))))
    text = run_file_for(str(folder / "text.txt"), context=CONTEXT, tokens=steps * BATCH * CONTEXT)
    text = edited(text, layers=1, width=16, batch=BATCH, **keys)
    (folder / "run.toml").write_text(f"{text}peers_to_start = {peers}\n{tail}")
    run = read_run_file(folder / "run.toml")
    assert run.training.steps == steps
    return run


class Steps:
    """Records the samples of each peer, and fixes the times that plans are derived from."""

    def __init__(self):
        self.positions = defaultdict(list)
        self.sample_s = 0.1
        self.link_s = 0.01
        self.pause_s = lambda step: 0.0

    def all(self):
        return sorted(position for own in self.positions.values() for position in own)


@pytest.fixture(autouse=True)
def steps(monkeypatch):
    steps = Steps()
    train, timed_step, timed_round = (
        CollectivePeer._train,
        LocalWork.timed_step,
        LocalWork.timed_round,
    )

    async def recorded(peer, wanted):
        if wanted.work:  # the run has a recipe
            steps.positions[peer._context.me] += wanted.work.positions
            await trio.sleep(steps.pause_s(wanted.step))
        await train(peer, wanted)

    monkeypatch.setattr(CollectivePeer, "_train", recorded)
    monkeypatch.setattr(
        LocalWork, "timed_step", lambda w, n, *_: timed_step(w, n, steps.sample_s * n, 0.0)
    )
    monkeypatch.setattr(LocalWork, "timed_round", lambda w, *_: timed_round(w, steps.link_s))
    monkeypatch.setattr(planner, "STANDBY_GAIN", 10.0)  # these runs are too short to gain much
    return steps


def reached(step):
    return lambda status: (status["step"] or 0) >= step


async def finish(world, *services):
    """Return the final statuses, after checking that all nodes export the same model as `live`."""
    statuses, models = [await until(service, finished) for service in services], set()
    for service in services:
        await service.export(world.folder / "live", {})
        models.add((world.folder / "live").read_bytes())
    assert len(models) == 1
    assert not any(status["problems"] for status in statuses)
    return statuses

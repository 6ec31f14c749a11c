"""A real daemon is killed during an exchange, and the others resume it."""

import hashlib
import json
import os
import signal
from pathlib import Path

import pytest
import torch

from murmura.node.commands.cli import main
from murmura.swarm.runtime.averaging.all_reduce import Averager
from murmura.swarm.runtime.averaging.exchange import Exchange
from testkit.node.processes import daemons
from testkit.processes.forked import ForkedDaemon
from tests.devices.runs import until, write_run
from tests.processes.amending import weights

pytestmark = [pytest.mark.process, pytest.mark.slow]

ROUNDS = "rounds.jsonl"
TABLE = 'resume_exchanges = true\ncodec = "int8"\naggregate = "clip"\ngather_floor_s = 60.0\n'


def victim():
    """Run a daemon that dies once the others have summed its values, and returns no sum itself."""

    async def reduce(exchange, chunk):
        await exchange._sums[chunk].all_here.wait()
        while exchange._is_sending:
            await exchange._changed.park()
        os.kill(os.getpid(), signal.SIGKILL)

    Exchange._reduce = reduce
    main()


def survivor():
    """Run a daemon that records its rounds in its home directory."""
    average = Averager.average

    async def recorded(averager, key, version, *args, **options):
        done = await average(averager, key, version, *args, **options)
        record(version, done)
        return done

    Averager.average = recorded
    main()


def record(version, done):
    row = {
        "version": version,
        "members": len(done.group),
        "departed": len(done.departed),
        "mean": hashlib.sha256(done.vector[:].numpy().tobytes()).hexdigest(),
    }
    with (Path.home() / ROUNDS).open("a") as file:
        print(json.dumps(row), file=file)


def resumed_rounds(node):
    rows = map(json.loads, (node.paths.state_dir / ROUNDS).read_text().splitlines())
    return [row for row in rows if row["departed"]]


def test_the_others_finish_the_round_of_a_killed_daemon_with_equal_bits(tmp_path_factory):
    folder = tmp_path_factory.mktemp("r")
    run = write_run(folder, "collective", peers=3, steps=3)
    run.write_text(run.read_text() + TABLE)
    common = "--data", str(folder / "text.txt"), "--threads", "1", "--nice", "0"
    with daemons() as started:

        def add(program, *flags):
            started.append(
                ForkedDaemon(folder / str(len(started)), *flags, *common, program=program)
            )
            return started[-1]

        first = add(survivor, "--run", str(run))
        first.wait_ready()
        join = "--join", first.ask("invite")["invite"]
        second, killed = add(survivor, *join), add(victim, *join)
        for node in (first, second):
            status = until(node, lambda now: now["services"].get("collective", {}).get("finished"))
            assert status["network"]["faults"] == 0
            assert status["services"]["collective"]["rounds_rejected"] == 0

        assert killed.process.poll() == -signal.SIGKILL
        (resumed,) = resumed_rounds(first)
        assert (resumed["members"], resumed["departed"]) == (2, 1)
        assert resumed_rounds(second) == [resumed]
        assert torch.equal(weights(first), weights(second))

"""Half of the nodes are taken away inside ten seconds, as spot machines are, and come back later in any order."""

from __future__ import annotations

import random
import signal
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from murmura.node import exit_codes
from murmura.node.commands.demo.scenarios.pipeline.accounts import audit
from murmura.node.commands.demo.scenarios.pipeline.comparison import compare
from murmura.node.commands.demo.scenarios.pipeline.figures import PARAMETER_DIFFERENCE_MAX
from murmura.node.machine.host.identity import Identity
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import Record
from testkit.node.processes import Daemon
from testkit.patience import PATIENCE_S
from testkit.processes.forked import ForkedDaemon
from testkit.processes.points import done_in_step, order
from testkit.processes.swarm import MICROBATCHES, STAGES, ProcessSwarm, pipeline, process_swarm
from testkit.swarm.data.corpus.runs import edited

pytestmark = [pytest.mark.process, pytest.mark.soak]

NAMES = tuple(f"n{number}" for number in range(8))
WITHIN_S = 10.0
EVERY = 8
FLAGS = ("--checkpoint-every-steps", str(EVERY))
CONSTANT_RATE = "[optimizer]\nlr = 0.003\nlr_min = 0.003\n"
"""With it, the endless run has at every step the model of a run that ends there."""


@dataclass(frozen=True, slots=True)
class Preemption:
    """Who goes, when, how, and in which order they come back."""

    went: tuple[tuple[float, str, signal.Signals], ...]
    """(seconds after the first notice, name, signal), in the order of time."""
    back: tuple[tuple[float, str], ...]
    """(seconds after the one before, name)."""


def draw(seed: int) -> Preemption:
    """Draw half of the nodes. An even seed takes them faster than the others notice, every fourth without any notice."""
    rng = random.Random(f"preemption/{seed}")
    victims = rng.sample(NAMES, len(NAMES) // 2)
    within_s = WITHIN_S if seed % 2 else 0.5
    signals = (signal.SIGTERM, signal.SIGKILL) if seed % 4 else (signal.SIGKILL,)
    went = sorted((rng.uniform(0, within_s), name, rng.choice(signals)) for name in victims)
    back = tuple((rng.uniform(0, 3), name) for name in rng.sample(victims, len(victims)))
    return Preemption(tuple(went), back)


class Fleet:
    """Eight nodes, each with one command line for all its lives."""

    def __init__(self, swarm: ProcessSwarm) -> None:
        self.swarm = swarm
        self._entries: dict[str, tuple[str, ...]] = {}

    def start(self, name: str) -> ForkedDaemon:
        swarm = self.swarm
        if name not in self._entries:
            first = not self._entries
            self._entries[name] = self._first_entry() if first else ("--join", swarm.invite())
        return swarm.launch(name, *self._entries[name], *FLAGS)

    def _first_entry(self) -> tuple[str, ...]:
        """The first has an address that stays: who was killed a moment after it came in knows no other."""
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        return ("--run", str(self.swarm.run_file), "--listen", f"/ip4/127.0.0.1/tcp/{port}")

    def preempt(self, plan: Preemption) -> None:
        """Have them go at their moments, then start them again. A notice leads to exit 0."""
        began_s = time.monotonic()
        for at_s, name, number in plan.went:
            time.sleep(max(0.0, began_s + at_s - time.monotonic()))
            self.swarm.nodes[name].family()
            self.swarm.nodes[name].process.send_signal(number)
        for _, name, number in plan.went:
            code = self.swarm.nodes[name].process.wait(PATIENCE_S)
            assert code == (exit_codes.OK if number is signal.SIGTERM else -number), name
            assert self.swarm.nodes[name].left_behind() == set()
        for after_s, name in plan.back:
            time.sleep(after_s)
            self.start(name)


@pytest.fixture
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """Eight nodes that train, each with a checkpoint on its disk."""
    folder = tmp_path_factory.mktemp("preemption")
    with process_swarm(folder, dtype="float64") as swarm:
        swarm.run_file.write_text(swarm.run_file.read_text() + CONSTANT_RATE)
        fleet = Fleet(swarm)
        for name in NAMES:
            node = fleet.start(name)
            if name == NAMES[0]:
                node.wait_ready()
        swarm.wait_whole()
        swarm.wait(lambda: all(checkpoints(node) for node in swarm.living()))
        yield fleet


def checkpoints(node: Daemon) -> int:
    return int(node.ask("status")["services"]["checkpoints"]["count"])


@pytest.mark.parametrize("seed", [1, 2, 3, 4])
def test_half_of_the_nodes_go_inside_ten_seconds_and_come_back(
    fleet: Fleet, seed: int, tmp_path: Path
) -> None:
    fleet.preempt(draw(seed))
    check_model(fleet.swarm, tmp_path)


@pytest.mark.parametrize("decide", [False, True], ids=["the rest waits", "the rest decides"])
def test_all_nodes_of_a_stage_are_killed_at_once_and_the_run_goes_on_from_a_checkpoint(
    fleet: Fleet, decide: bool, tmp_path: Path
) -> None:
    """Of two halves the one with the smallest PeerID decides. If that is the one that was killed, the rest hears that it is
    back; else the killed are members again at once, and after a while the leader has all go back to their disks."""
    swarm = fleet.swarm
    smallest = min(NAMES, key=lambda name: peer_of(swarm.nodes[name]))
    killed = int(pipeline(swarm.nodes[smallest])["stage"]) ^ decide
    victims = [name for name in NAMES if pipeline(swarm.nodes[name])["stage"] == killed]
    assert len(victims) == len(NAMES) // 2
    hold_between_checkpoints(swarm, swarm.nodes[victims[0]])
    went = tuple((0.0, name, signal.SIGKILL) for name in victims)
    fleet.preempt(Preemption(went, tuple((1.0, name) for name in reversed(victims))))
    swarm.wait(lambda: begun_again(swarm))
    assert min(begun_again(swarm), key=lambda record: record.index).step % EVERY == 0
    check_model(swarm, tmp_path)


def hold_between_checkpoints(swarm: ProcessSwarm, node: ForkedDaemon) -> None:
    """Stall the run by freezing one member. A stage that dies right after a checkpoint needs no rollback."""
    step = (swarm.step(node) // EVERY + 2) * EVERY + EVERY // 2
    order(node.witness, "step applied", step=step, number=signal.SIGSTOP)
    swarm.wait(lambda: done_in_step(node.witness))


def begun_again(swarm: ProcessSwarm) -> list[Record]:
    """Return the records that were decided after the nodes went back to their disks."""
    return [record for node in swarm.living() for record in swarm.records(node) if record.epoch]


def peer_of(node: Daemon) -> PeerID:
    return Identity.load_or_create(node.paths.state_dir / "identity.key").peer_id


def check_model(swarm: ProcessSwarm, folder: Path) -> None:
    """All nodes train again. Their model is that of one process, with each microbatch counted once."""
    swarm.wait_whole()
    node = swarm.living()[-1]
    returned_at = swarm.step(node)
    swarm.wait_steps(2 * EVERY, seen_by=node)
    model, shorter = folder / "model.safetensors", folder / "run.toml"
    steps = node.json("export", str(model), "--last")["step"]
    assert steps > returned_at
    swarm.kill_all()

    shorter.write_text(edited(swarm.run_file.read_text(), steps=steps))
    compared = compare(shorter, model)
    assert compared.trained_on == {s: list(range(MICROBATCHES)) for s in range(1, steps + 1)}
    journals = [
        [record for record in swarm.records(each) if record.step <= steps]
        for each in swarm.nodes.values()
    ]
    accounts = audit(journals, stages=STAGES, expected=compared.trained_on)
    assert accounts.problems == ()
    assert (accounts.missing, accounts.repeated) == (0, 0)
    assert compared.parameter_difference <= PARAMETER_DIFFERENCE_MAX["float64"]

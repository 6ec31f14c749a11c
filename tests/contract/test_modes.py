"""What every registered mode owes its users, checked on real daemons.

No check names a mode. The only exceptions are the features that a mode declares to lack
(`protocols.run.traits`), and a command that needs one of those must give the declared reason.
"""

import re
from contextlib import ExitStack, contextmanager

import pytest
from safetensors.torch import load_file

from murmura.node.errors import NodeError
from murmura.node.machine.control.local import stop_all
from murmura.node.modes import MODES
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.learning.divergence import HALTED
from murmura.protocols.run.traits import Feature, modes_with, traits_of
from murmura.protocols.status.node import NodeStatus
from testkit.contract.launcher import (
    DEVICE_FAULT,
    DIVERGENCE,
    FULL_DISK,
    SLOW_DRAIN,
    SLOW_STEPS,
    STREAMS,
)
from testkit.contract.members import Member
from testkit.contract.runs import (
    write_lean_run,
    write_preference_run,
    write_run,
    write_streamable_run,
)
from testkit.node.processes import daemons
from testkit.node.short_runs import EXPORT_KEYS
from testkit.node.status_types import TypeCheck
from testkit.patience import PATIENCE_S

pytestmark = pytest.mark.process

ENDLESS = 100_000


@pytest.mark.guard
@pytest.mark.parametrize("mode", MODES)
def test_a_run_from_start_to_finish(mode, tmp_path_factory):
    check_run(mode, tmp_path_factory.mktemp("c"), write_streamable_run)


@pytest.mark.parametrize("mode", modes_with(Feature.PREFERENCES, Feature.ADAPTERS))
def test_preferences_on_existing_adapters(mode, tmp_path_factory):
    check_run(mode, tmp_path_factory.mktemp("c"), write_preference_run)


@pytest.mark.guard
@pytest.mark.parametrize("mode", [name for name in MODES if traits_of(name).takes_lean_experts])
def test_a_mixture_with_16_bit_experts(mode, tmp_path_factory):
    check_run(mode, tmp_path_factory.mktemp("c"), write_lean_run)


def test_a_host_hands_its_experts_over_after_a_long_step(tmp_path_factory):
    with daemons() as started:
        team = Team("moe", tmp_path_factory.mktemp("c"), started)
        team.start()
        team.until(lambda section: section["experts_hosted"] == 1)
        with team.guest.fault(SLOW_DRAIN):
            team.guest.command("pause")
        section = team.owner.until(lambda section: section["experts_hosted"] == 2)
        assert section["experts_adopted"] == 0


@pytest.mark.parametrize("mode", MODES)
def test_a_guest_keeps_the_result_for_an_absent_owner(mode, tmp_path_factory):
    with daemons() as started:
        team = Team(mode, tmp_path_factory.mktemp("c"), started)
        team.start("--deliver")
        team.until(lambda section: section["finished"])
        with team.fault(SLOW_STEPS):
            team.amend("--steps", 60)
            team.until(lambda section: (section["step"] or 0) > team.run.training.steps)
            assert team.owner.daemon.stop() == 0
        resting = team.guest.until_status(lambda status: status["life"]["state"] == "paused")
        assert mode not in resting["services"]
        assert resting["services"]["delivery"]["awaited"]
        team.owner.start()
        ends = team.until(lambda section: section["finished"])
        assert {section["step"] for section in ends} == {60}
        team.guest.until_status(lambda status: not status["services"]["delivery"]["awaited"])


def check_run(mode, folder, write):
    with daemons() as started:
        team = Team(mode, folder, started, write=write)
        team.guest.state_dir.mkdir(mode=0o700, exist_ok=True)
        (team.guest.state_dir / STREAMS).touch()
        team.start()
        check_status_at_the_end(team)
        has_streamed = "streaming frozen layers" in team.guest.daemon.log.read_text()
        assert has_streamed == (write is write_streamable_run and bool(team.run.model.lora))
        check_export_and_eval(team)
        check_drafts(team)
        with team.fault(SLOW_STEPS):  # so that training leaves the cores to a restarting node
            check_extension(team)
            check_pause(team)
            check_kill(team)
            check_device_fault(team)
            check_full_disk(team)
            check_stop_and_resume(team)
        check_divergence(team)
        check_recovery(team)
        for member in team.members:
            assert "Traceback" not in member.daemon.log.read_text()


@pytest.mark.parametrize("mode", [name for name in MODES if MODES[name].node_per_device])
def test_a_guest_with_a_node_on_each_device(mode, tmp_path_factory):
    with daemons() as started:
        # With one more member, the guest's two nodes are a minority.
        team = Team(mode, tmp_path_factory.mktemp("c"), started, spares=2)
        team.start("--device", "cpu,cpu")
        with team.fault(SLOW_STEPS):
            for check in (check_extension, check_pause, check_kill, check_full_disk):
                check(team)
                team.guest.until_status(has_further_stage)
            check_stop_and_resume(team)


def has_further_stage(status):
    nodes = status["services"]["devices"]["nodes"]
    return any(node["stage"] is not None and not node["restarts"] for node in nodes)


class Team:
    """The owner, the members that the run needs besides, and a guest that it can spare."""

    def __init__(self, mode, folder, started, spares=1, write=write_run):
        self.folder = folder
        self._file, self._data = write(mode, folder, folder / "0")
        self.run = read_run_file(self._file)
        assert self.run.mode == mode
        self.has = self.run.traits.has
        needed = max(1, MODES[mode].stages(self.run))
        self.members = [Member(folder / str(n), mode, started) for n in range(needed + spares)]
        self.owner = self.members[0]
        self.guest = self.members[-1]
        self._amendments = 0

    def start(self, *guest_flags):
        self.owner.start(self._file)
        invite = self.owner.json("invite")["invite"]
        for member in self.members[1:]:
            flags = guest_flags if member is self.guest else ()
            member.start("--join", invite, "--data", self._data, *flags)
            member.until(lambda section: section["in_run"])

    def stop(self):
        """The guest leaves by command, and the others get a signal."""
        if self.has(Feature.SHARED_MODEL):
            answer = self.guest.json("leave")
            assert answer["holders"]
            assert not answer["remaining"]
        else:
            with pytest.raises(NodeError, match="only this node has its own unpublished work"):
                self.guest.command("leave")
            assert self.guest.json("leave", "--force")["remaining"]
        assert self.guest.daemon.process.wait(PATIENCE_S) == 0
        assert set(stop_all(member.daemon for member in self.members[:-1]).values()) == {0}

    def until(self, condition):
        return [member.until(condition) for member in self.members]

    def amend(self, *options):
        self.owner.command("amend", *options)
        self._amendments += 1
        for member in self.members:
            member.until_status(
                lambda status: len(status["services"]["amendments"]["applied"]) == self._amendments
            )

    @contextmanager
    def fault(self, name):
        with ExitStack() as faults:
            for member in self.members:
                faults.enter_context(member.fault(name))
            yield

    def refusing(self, feature):
        return pytest.raises(NodeError, match=re.escape(self.run.traits.lacks[feature]))

    def export(self, name, *options):
        """Return the summary and the tensors of the owner's export."""
        path = self.folder / name
        summary = self.owner.json("export", path, *options)
        files = sorted(path.rglob("*.safetensors")) if path.is_dir() else [path]
        tensors = [load_file(file) for file in files]
        assert summary.keys() >= EXPORT_KEYS
        assert tensors
        assert all(tensor.isfinite().all() for each in tensors for tensor in each.values())
        return summary, tensors


def check_status_at_the_end(team):
    for section in team.until(lambda section: section["finished"]):
        assert section["step"] == section["steps"] == team.run.training.steps
        assert (section["problems"], section["diverged"]) == ([], False)
    status = team.owner.json("status")
    assert list(TypeCheck().mismatches(status, NodeStatus)) == []
    section = status["services"][team.run.mode]
    assert section["loss"] > 0
    assert section["held_out_loss"] > 0
    if team.has(Feature.SAMPLES):
        team.owner.until(lambda section: section["sample"])
    else:
        assert section["sample"] is None
    if team.run.teaches_preferences:
        pairs = section["answers"]["pairs"]
        assert pairs["asked"] == min(20, pairs["rows"]) > 0
        assert "the chosen answer wins" in team.owner.command("status").stdout
    elif team.run.has_conversations:
        score = section["answers"]["held_out"]
        assert score["asked"] == min(20, score["rows"]) > 0
        assert score["right_before"] is not None
        assert score["loss"]["before"] > 0
        assert section["answers"]["general"]["asked"] > 0
        assert "held-out rows" in team.owner.command("status").stdout


def check_export_and_eval(team):
    summary, _ = team.export("final")
    assert 0 < summary["step"] <= team.run.training.steps
    if team.has(Feature.BEST_MODEL):
        best, _ = team.export("best", "--best")
        assert best["step"] <= summary["step"]
    else:
        with team.refusing(Feature.BEST_MODEL):
            team.export("best", "--best")
    scores = team.owner.json("eval", "--limit", "2", "--no-before")
    kind = "answers" if team.run.has_conversations else "text"
    assert scores["pairs" if team.run.teaches_preferences else kind]


def check_drafts(team):
    def chat(*options):
        greedy = "--temperature", 0, "--max-tokens", 8
        return team.owner.command("chat", *greedy, *options, stdin="Why?").stdout

    if MODES[team.run.mode].stages(team.run):
        assert chat("--draft", team.folder / "model") == chat()
    else:
        with pytest.raises(NodeError, match="running a pipeline"):
            chat("--draft", team.folder / "model")


def check_extension(team):
    with pytest.raises(NodeError, match="only the run's owner"):
        team.guest.command("amend", "--steps", ENDLESS)
    team.amend("--steps", ENDLESS)
    for member in team.members:
        assert member.step() >= team.run.training.steps
        section = member.until_past(team.run.training.steps)
        assert (section["steps"], section["finished"]) == (ENDLESS, False)
    team.until(lambda section: section["device"] == "cpu" and section["samples_per_second"])


def check_pause(team):
    before = team.guest.step()
    team.guest.command("pause")
    assert team.guest.json("status")["life"]["state"] == "paused"
    team.owner.until_past(team.owner.step())
    team.guest.command("resume")
    assert team.guest.step() >= before
    team.guest.until_past(team.guest.step())


def check_kill(team):
    stored = team.guest.stored_step()
    team.guest.daemon.kill()
    team.owner.until_past(team.owner.step())
    team.guest.start()
    assert team.guest.step() >= stored
    team.guest.until_past(team.guest.step())


def check_device_fault(team):
    stored = team.guest.stored_step()
    (team.guest.state_dir / DEVICE_FAULT).touch()
    team.guest.until_status(lambda status: status["services"]["gpu"]["node_restarts"] == 1)
    assert team.guest.step() >= stored
    team.guest.until_past(team.guest.step())
    team.owner.until_past(team.owner.step())


def check_full_disk(team):
    def is_reported(status):
        return "space" in str(status["unhealthy_reasons"])

    with team.guest.fault(FULL_DISK):
        team.guest.until_status(is_reported)
        stored = team.guest.stored_step()
        team.guest.until_past(team.guest.step())
    team.guest.until_status(lambda status: not is_reported(status))
    team.guest.until(lambda _: team.guest.stored_step() > stored)


def check_stop_and_resume(team):
    steps = [member.step() for member in team.members]
    for member, step in zip(team.members, steps, strict=True):
        member.until_past(step)  # until it ends, an average may show the step that it will reach
    team.stop()
    others = [word for member in team.members[1:] for word in ("--also", member.state_dir)]
    team.export("stopped", *others if team.has(Feature.SPLIT_MODEL) else ())
    for member, step in zip(team.members, steps, strict=True):
        assert member.stored_step() >= step
        member.start()
    for member, step in zip(team.members, steps, strict=True):
        assert member.step() >= step
        member.until_past(member.step())


def check_divergence(team):
    with team.fault(DIVERGENCE):
        section = team.owner.until(lambda section: section["waiting_for"] == HALTED)
        assert (section["diverged"], section["finished"]) == (True, False)
        remedy = "murmura amend" if team.has(Feature.RECOVERY) else "--start-over"
        team.owner.until_status(lambda status: remedy in str(status["unhealthy_reasons"]))


def check_recovery(team):
    rewind = ("--rewind", "best")
    if not team.has(Feature.REWIND):
        with team.refusing(Feature.REWIND):
            team.amend(*rewind)
        rewind = ()
    if not team.has(Feature.RECOVERY):
        return
    steps = team.owner.step() + 8
    team.amend(*rewind, "--lr", "1e-4", "--steps", steps)
    for section in team.until(lambda section: section["finished"]):
        assert (section["step"], section["diverged"]) == (steps, False)
    team.export("recovered")

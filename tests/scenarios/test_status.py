"""What `murmura status` says while members come and go: real daemons."""

import json
import re
import shutil
import time
from unittest import mock

import pytest
import trio

from murmura.node.daemon.monitoring.presence import WITHHELD, Presence
from murmura.node.daemon.participation.recording import history_of
from murmura.node.machine.host.clock import unix_s
from murmura.node.modes import MODES
from murmura.node.stored.status_view.view import view_of
from murmura.protocols.learning.validation import ValidationHistory
from murmura.protocols.status.node import NodeStatus, RunHistory
from murmura.protocols.status.remote import TopRow
from testkit.node.status_types import TypeCheck
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow


async def training(world, kind, **flags):
    nodes = await Run(world, KINDS[kind].with_keys({"training.steps": 500})).start(**flags)
    await world.until(lambda: all(node.step >= 2 for node in nodes))
    await trio.sleep(6)
    return nodes


def view(node):
    return view_of(node.status())


async def status(node):
    return (await node.murmura("status")).stdout


_CONDITIONAL_KEYS = {
    *("has_controls", "history", "month_bytes", "month_bytes_max"),
    *("own_data", "reward", "shards", "work_used"),
}
"""These need other settings or displays. Any other key that is declared must be written."""


@pytest.mark.parametrize("mode", MODES)
def test_statuses_have_the_declared_keys_and_types_from_start_to_pause(mode):
    check = TypeCheck()
    found = set()

    async def watch(nodes):
        while True:
            for report in filter(None, (node.status() for node in nodes)):
                found.update(check.mismatches(report, NodeStatus))
            await trio.sleep(0.5)

    async def scenario(world):
        nodes = await Run(world, KINDS[mode]).start(a="", b="", c="")
        a, _, c = nodes
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, nodes)
            await world.until(lambda: all(node.step >= 2 for node in nodes))
            await c.output("pause")
            await trio.sleep(10)
            nursery.cancel_scope.cancel()
        found.update(check.mismatches(history_of(a.participation), RunHistory))
        rows = json.loads((await a.murmura("top --json")).stdout)["nodes"]
        found.update(check.mismatches(rows, list[TopRow]))
        return found, check.unseen

    mismatches, unseen = play(scenario)
    assert mismatches == set()
    assert f"Sections.{mode}" not in unseen
    not_simulated = ("Sections.", "TransportStatus.")  # other modes, some services and p2pd
    never_written = {key.partition(".")[2] for key in unseen if not key.startswith(not_simulated)}
    assert never_written <= _CONDITIONAL_KEYS


@pytest.mark.parametrize("kind", ["collective", "gossip", "moe"])
def test_members_are_named_and_dead_ones_are_dropped_within_seconds(kind):
    async def scenario(world):
        a, b, c = await training(world, kind, a="", b="", c="")
        assert "members    a, b, c\n" in await status(a)
        if kind == "moe":
            rows = (await a.output("experts")).splitlines()[1:]
            assert {"here"} < {row.split()[1] for row in rows} <= {"here", "b", "c"}
        await c.kill()
        await world.until(lambda: view(a).members.summary == "a, b", 5)
        assert view(a).figures.members == 2
        await b.sleep()
        await world.until(lambda: not view(a).members.others, 20)
        b.wake()
        await world.until(lambda: view(a).members.summary == "a, b", 60)

    play(scenario)


@pytest.mark.parametrize("how", ["leave", "kill"])
def test_a_pipeline_without_a_stage_is_waiting(how):
    async def scenario(world):
        *others, c = await training(world, "pipeline", a="--stage 0", b="--stage 1", c="--stage 2")
        await (c.kill() if how == "kill" else c.output("leave"))
        for seconds in (3, 30):
            await trio.sleep(seconds)
            for node in others:
                activity = view(node).activity
                assert (activity.word, activity.seconds_left) == ("waiting", None)
                text = await status(node)
                assert "stage 2    no host" in text
                assert c.peer_id.short not in text

    play(scenario)


@pytest.mark.parametrize("how", ["leave", "stop"])
def test_the_last_member_is_isolated_unless_the_other_has_left_for_good(how):
    async def scenario(world):
        a, b = await training(world, "gossip", a="", b="")
        await a.output(how)
        await trio.sleep(90)
        command = await b.murmura("status")
        if how == "stop":
            assert "state      isolated" in command.stdout
            return
        assert (command.code, view(b).notices) == (0, ())
        assert "members    b, the other members have left" in command.stdout
        a.start()
        await world.until(lambda: view(b).members.summary == "b, a", 90)
        await a.kill()
        await world.until(lambda: view(b).activity.word == "isolated", 90)

    play(scenario)


def test_the_owner_trains_on_without_an_alarm_after_a_lender_has_stopped():
    async def scenario(world):
        a, b = await training(world, "collective", a="", b="")
        await b.output("stop")
        await trio.sleep(3)
        for _ in range(45):
            await trio.sleep(2)
            seen = view(a)
            assert (seen.activity.word, seen.figures.members, seen.notices) == ("training", 1, ())

    play(scenario)


def test_a_member_that_joins_late_shows_the_runs_latest_validation_loss():
    async def scenario(world):
        keys = {"training.steps": 500, "training.evaluate_every": 100}
        run = Run(world, KINDS["collective"].with_keys(keys))
        [a] = await run.start(a="")
        await world.until(lambda: a.step > 100)
        await run.join(b := world.node("b"), a)
        await world.until(lambda: b.step > 100)
        theirs, own = view(a).figures, view(b).figures
        assert b.status()["services"]["collective"]["held_out_step"] == 0
        assert (own.validation_step, own.validation_loss) == (100, theirs.validation_loss)

    play(scenario)


@pytest.mark.guard
def test_a_member_with_its_own_data_tells_neither_its_name_nor_its_loss():
    async def scenario(world):
        nodes = await training(world, "routed", a="", b="")
        await trio.sleep(700)
        for node in nodes:
            assert node.status()["services"]["presence"]["validation"] is None
            assert node.participation.reported_data == ""

    play(scenario)


def test_a_pipeline_waits_for_a_paused_host_and_a_short_pause_does_not_hang():
    async def scenario(world):
        keys = {"training.steps": 500, "pipeline.copies": '"never"'}
        run = Run(world, KINDS["pipeline, replicas"].with_keys(keys))
        a, b = await run.start(a="--stage 0", b="--stage 1")
        await world.until(lambda: b.step >= 2)
        assert "the pause ended while" in (await b.murmura("pause --for 5s")).stderr
        await trio.sleep(90)
        await b.output("pause --for 1h")
        await trio.sleep(15)
        shown = await status(a)
        assert "waiting for b, which holds stage 1 and is paused for about" in shown, shown
        assert "start that node again" not in shown

    play(scenario)


def test_a_pause_says_when_it_ends():
    async def scenario(world):
        a, b = await training(world, "gossip", a="", b="")
        assert re.search(r"until [\d-]+ \d\d:\d\d \S+$", await b.output("pause --for 2h"))
        await world.until(
            lambda: re.search(r"b \(paused for about (2 h|1 h 59)", view(a).members.summary), 30
        )
        assert "resumes in 1 h 59 min" in await status(b)
        await b.output("pause")
        assert "ends the pause" in await status(b)
        await world.until(lambda: view(a).members.summary == "a, b (paused)", 30)
        await b.output("resume")
        await b.stop()
        hour = time.localtime(unix_s()).tm_hour
        b.start(f"--schedule-hours {(hour + 3) % 24}-{(hour + 4) % 24}")
        await world.until(lambda: b.is_paused)
        end_s = unix_s() + b.status()["services"]["pausing"]["seconds_left"]
        assert time.localtime(end_s + 1)[3:5] == ((hour + 3) % 24, 0)

    play(scenario)


@pytest.mark.parametrize(
    ("kind", "text"),
    [("gossip", "cannot write PATH"), pytest.param("routed", WITHHELD, marks=pytest.mark.guard)],
)
def test_the_owner_sees_a_members_problem_but_nothing_of_its_own_data(kind, text):
    async def scenario(world):
        a, b = await training(world, kind, a="", b="")
        b.participation.machine.lifecycle.delay = "cannot write /home/b/diary"
        await trio.sleep(5)
        assert f"member     b reports: {text}\n" in await a.output("status")
        assert f"b reports: {text}\n" in await a.output("top")
        b.participation.machine.lifecycle.delay = ""
        await world.until(lambda: not view(a).notices, 5)

    play(scenario)


def test_a_member_without_the_service_is_listed_until_it_dies(monkeypatch):
    run = Presence.run

    async def only_on_a(self, *, task_status):
        if self.own_report().name == "a":
            await run(self, task_status=task_status)
        task_status.started()

    monkeypatch.setattr(Presence, "run", only_on_a)

    async def scenario(world):
        a, b = await training(world, "collective", a="", b="")
        assert [member.peer_id for member in view(a).members.others] == [str(b.peer_id)]
        assert [node.status()["network"]["faults"] for node in (a, b)] == [0, 0]
        await b.kill()
        await world.until(lambda: not view(a).members.others, 5)

    play(scenario)


def test_an_export_of_a_named_run_advises_exports_of_that_run(monkeypatch):
    advice = "`murmura export --best PATH` writes the better model"
    monkeypatch.setattr(ValidationHistory, "warnings", (advice,))

    async def scenario(world):
        a, _ = await training(world, "collective", a="", b="")
        await a.stop()
        for line in ("export first one", "checkpoints export two --run first"):
            assert "`murmura export first --best PATH" in (await a.murmura(line)).stderr
        assert "`murmura export --best PATH" in (await a.murmura("export three")).stderr
        shutil.rmtree(next(a.state_dir.glob("runs/*/checkpoints/best")))
        refusal = await a.murmura("export first four --best")
        assert "`murmura checkpoints export --run=first PATH" in refusal.stderr

    play(scenario)


def test_missed_rounds_are_a_problem_only_while_a_member_should_average():
    def problems_after_misses(node):
        with mock.patch.object(node.mode._peer.core.state, "missed_in_row", 4):
            return node.progress.problems

    async def scenario(world):
        nodes = await Run(world, KINDS["collective, shards, reserve"]).start(a="", b="", c="")
        await world.until(lambda: any(node.progress.role == "standby" for node in nodes))
        seated, _, in_reserve = sorted(nodes, key=lambda node: node.progress.role == "standby")
        assert problems_after_misses(seated) == ("the last 4 rounds were missed",)
        assert not problems_after_misses(in_reserve)
        await world.until(lambda: seated.progress.finished)
        assert not problems_after_misses(seated)

    play(scenario)


@pytest.mark.parametrize("kind", ["collective", "gossip"])
def test_the_roster_keeps_the_work_and_names_of_members_that_have_gone(kind):
    def rows(node):
        return {row.name: row for row in view(node).roster.rows}

    async def watch(node):
        totals = {}
        while True:
            for name, row in rows(node).items():
                assert row.total >= totals.get(name, 0), name
                totals[name] = row.total
            await trio.sleep(1)

    async def scenario(world):
        a, b, c = await training(world, kind, a="", b="", c="")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, a)
            await world.until(lambda: all(row.per_second for row in rows(a).values()), 300)
            await b.output("leave")
            await world.until(lambda: rows(a)["b"].has_left, 60)
            assert re.search(r"^b +left .* tokens$", await a.output("top"), re.MULTILINE)
            await c.kill()
            await trio.sleep(200)
            nursery.cancel_scope.cancel()
        before = rows(a)
        await a.stop()
        a.start()
        await world.until(lambda: a.status() and "b" in rows(a) and rows(a)["b"].total)
        assert re.search(r" b: left \d min ago, [\d,]+ tokens", await status(a))
        assert re.search(r" c: last seen \d min ago, [\d,]+ tokens", await status(a))
        assert rows(a)["c"].total == before["c"].total

    play(scenario)


def test_members_learn_each_others_hours():
    async def scenario(world):
        hour = time.localtime(unix_s()).tm_hour
        a, b = await training(world, "gossip", a="", b=f"--schedule-hours {hour}-{(hour + 3) % 24}")
        await world.until(lambda: a.status()["services"]["presence"]["hours"], 30)
        [row] = a.status()["services"]["presence"]["hours"]
        [[begin, end]] = row["minutes_utc"]
        assert (row["peer_id"], (end - begin) % 1440) == (str(b.peer_id), 180)
        assert (unix_s() // 60 - begin) % 1440 < 180

    play(scenario)

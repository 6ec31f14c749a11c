"""What a status means, and that the terminal displays all show it."""

import io
import re
import subprocess
import sys

import pytest
from rich.console import Console

from murmura.node.commands.cli.render import status_lines
from murmura.node.commands.cli.watch import Watched
from murmura.node.daemon.monitoring.presence import for_members
from murmura.node.daemon.monitoring.terminal import progress_line
from murmura.node.http.redaction import redacted
from murmura.node.stored.status_view.view import view_of
from murmura.protocols.member.presence import PROBLEM_MAX
from tests.node.cli.samples import (
    NOTICES,
    PEER,
    SLOW_PEER,
    STAGES,
    paused_status,
    serving_status,
    troubled_status,
)


def plain(status):
    return "\n".join(status_lines(status))


def live(status):
    watched, screen = Watched(), io.StringIO()
    watched.saw(status)
    Console(file=screen, width=250).print(watched.screen(250, 0.0))
    return screen.getvalue()


def terminal(status):
    return progress_line(view_of(status))


@pytest.mark.parametrize("display", [plain, live])
def test_every_notice_is_shown(display):
    assert [text for text in NOTICES if text not in display(troubled_status())] == []


def test_the_view_of_a_redacted_status_has_no_private_text():
    status = troubled_status()
    status["services"]["pipeline"]["own_data"] = ["diary.txt"]
    view = view_of(redacted(status))
    assert len(view.notices) == len(NOTICES)
    assert not any(text in repr(view) for text in (*NOTICES, "diary"))


@pytest.mark.parametrize("display", [plain, live])
def test_a_members_text_is_quoted_and_never_completed(display, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["murmura", "status", "--state-dir", "here"])
    status = troubled_status()
    status["services"]["presence"]["reports"][0]["problem"] = "[b]\x1b[2J\nuse `murmura stop`"
    assert r"cellar reports: [b]\x1b[2J\nuse `murmura stop`" in display(status)


def test_a_problem_reaches_members_without_paths_and_bounded():
    assert for_members("cannot write\n '/home/ann/x': 3 MB/s") == "cannot write 'PATH': 3 MB/s"
    assert len(for_members("\udcff" * 999).encode()) == PROBLEM_MAX


@pytest.mark.parametrize("display", [plain, live, terminal])
def test_a_stage_whose_host_is_absent_stops_the_run(display):
    status = serving_status(**STAGES, peers=2)
    assert "1 h 0 min" in display(status)
    status["services"]["presence"] = {"absent": [{"peer_id": SLOW_PEER}]}
    view = view_of(status)
    assert (view.activity.word, view.activity.tone, view.figures.members) == ("waiting", "idle", 1)
    assert "waiting for a host for stage 1" in display(status)
    assert "1 h 0 min" not in display(status)
    assert "SSSS" not in display(status)


@pytest.mark.parametrize("display", [plain, live, terminal])
def test_a_wait_names_the_member_but_a_command_keeps_the_id(display):
    status = serving_status(waiting_for="the return of SSSSSSSS; `murmura ban SSSSSSSS`")
    status["network"]["names"] = {SLOW_PEER: r"cellar\1"}
    assert r"the return of cellar\1; `murmura ban SSSSSSSS`" in display(status)


@pytest.mark.parametrize("display", [plain, live])
@pytest.mark.parametrize(
    ("pausing", "end"),
    [
        ({"seconds_left": 5400}, "resumes in 1 h 30 min"),
        ({"needs_resume": True}, "`murmura resume` ends the pause"),
        ({"needs_resume": False}, "resumes after that"),
    ],
)
def test_a_pause_has_its_current_reason_and_its_end(display, pausing, end):
    assert f"paused for 1 min 2 s: why; {end}" in display(paused_status(reason="why", **pausing))


@pytest.mark.parametrize("display", [plain, live])
def test_a_finished_node_says_for_whom_it_stays(display):
    status = troubled_status()
    status["services"]["pipeline"]["finished"] = True
    status["services"]["completion"] = {"awaited": [SLOW_PEER]}
    assert "waiting for cellar to get the final model" in display(status)


@pytest.mark.parametrize(
    ("own_step", "line"),
    [(0, "validation loss 1.5 at step 20\n"), (30, "validation loss 5.5 at step 30, best")],
)
def test_the_latest_validation_loss_is_shown_with_its_step(own_step, line):
    own = {"held_out_loss": 5.5, "best_held_out_loss": 5.5, "best_step": own_step}
    status = serving_status(held_out_step=own_step, **own)
    status["services"]["presence"] = {"validation": {"step": 20, "loss": 1.5}}
    assert line in plain(status)


def test_a_paused_node_shows_its_recorded_progress():
    status = paused_status(reason="why")
    status["services"]["history"] = {"step": 41, "loss": 2.5, "validation": {"step": 9, "loss": 3}}
    assert "no: why; step 41 of 120\nloss       2.5, validation loss 3 at step 9" in plain(status)


@pytest.mark.parametrize("display", [plain, live])
def test_a_saved_model_is_named_before_it_has_a_score(display):
    status = serving_status(step=120, held_out_loss=2.8, held_out_step=100)
    status["run"]["result"] = {"path": "/tuned", "step": 120, "loss": None, "advice": "try it"}
    assert re.search(r"saved +/tuned *\nnext +try it", display(status))
    status["run"]["result"] |= {"step": 100, "loss": 2.8}
    assert re.search(
        r"/tuned, the model of step 100 *\nscore +validation loss 2.8", display(status)
    )


@pytest.mark.parametrize(("problems", "tone"), [([], "idle"), (["no room for the model"], "bad")])
def test_the_last_status_claims_nothing_about_the_present(problems, tone):
    status = serving_status(**STAGES, peers=2, samples_per_second=3.0, role="joins")
    status |= {"healthy": not problems, "unhealthy_reasons": problems}
    status["life"]["state"] = "left"
    view = view_of(status)
    assert (view.activity.word, view.activity.tone, view.actions) == ("stopped", tone, ())
    assert [tile.label for tile in view.tiles if tile.text] == ["step", "training loss"]
    assert view.stages == ()
    assert {row.role for row in view.roster.rows} == {""}


def test_a_member_that_the_mode_counts_but_no_longer_lists_is_gone():
    status = serving_status(peers=2, members=[])
    status["services"]["presence"] = {"absent": [{"peer_id": SLOW_PEER}]}
    assert view_of(status).figures.members == 1


@pytest.mark.parametrize(("uptime_s", "is_told"), [(50, True), (900, False)])
def test_a_member_may_be_further_only_if_this_node_has_been_stopped(uptime_s, is_told):
    status = serving_status()
    status["node"]["uptime_seconds"] = uptime_s
    contact = {"peer_id": SLOW_PEER, "seconds_ago": 100, "may_be_further": True}
    status["services"]["presence"] = {"last_contacts": [contact]}
    assert ("may have trained further" in plain(status)) == is_told


def test_no_member_is_faster_than_the_run():
    status = serving_status(samples_per_second=3.0)
    row = {"peer_id": PEER, "name": None, "accepted": 9, "unconfirmed": 0, "per_second": 500.0}
    status["run"]["tokens_per_sample"] = 100
    status["services"]["contributions"] = {"unit": "tokens", "contributors": [row]}
    assert {tile.label: tile.text for tile in view_of(status).tiles}["tokens/s"] == "500"


def test_the_view_needs_neither_the_daemon_nor_a_display():
    package = "murmura.node.stored.status_view"
    program = f"import sys, {package}.view, {package}.remote; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"torch", "trio", "rich", "click"} & set(loaded)
    of_node = {name for name in loaded if name.startswith("murmura.node.")}
    assert all(name.startswith(package) for name in of_node - {"murmura.node.stored"})

"""Progress: lines in a log, a table on a terminal."""

from __future__ import annotations

import io
import re
import time

import pytest

from murmura.node.commands.demo import screen
from murmura.node.commands.demo.scenarios.pipeline.cluster import (
    PipelineCluster,
    PipelineSnapshot,
)
from murmura.node.commands.demo.screen import LiveScreen, PlainScreen, headline, open_screen
from tests.node.cli.samples import serving_status

STATUS = serving_status(
    step=41, steps=120, role="stage 0", loss=2.345, held_out_loss=2.5, members_by_stage=[2, 2, 1]
)
SCENE = PipelineCluster(
    (
        PipelineSnapshot.of(STATUS, name="n1", role="joins late"),
        PipelineSnapshot(name="n2", role="", fate="killed", state="killed", step=40),
    )
)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_the_headline_says_step_losses_and_peers() -> None:
    assert headline(SCENE) == (
        "step 41 of 120, training loss 2.345, validation loss 2.5, peers per stage 2 2 1, 1 nodes up"
    )


def test_before_anybody_answers_the_headline_says_how_many_start() -> None:
    assert (
        headline(PipelineCluster((PipelineSnapshot(name="n1", role="r", fate="up"),)))
        == "starting 1 nodes"
    )


def test_when_nobody_is_up_any_more_the_headline_says_so() -> None:
    assert headline(PipelineCluster((PipelineSnapshot(name="n1", role="r", fate="drained"),))) == (
        "all nodes have left"
    )


def test_a_log_gets_one_line_for_many_looks_and_every_event() -> None:
    out = io.StringIO()
    plain = PlainScreen(time.monotonic(), out)
    for _ in range(100):
        plain.show(SCENE)
    plain.say("SIGKILL: node n2")
    lines = out.getvalue().splitlines()
    assert len(lines) == 2
    assert lines[1].endswith("* SIGKILL: node n2")


def test_a_terminal_gets_a_table_with_a_row_for_every_node() -> None:
    out = Terminal()
    live = open_screen(began_s=time.monotonic(), stream=out)
    assert isinstance(live, LiveScreen)
    live.show(SCENE)
    live.say("SIGKILL: node n2")
    live.close()
    picture = out.getvalue()
    assert re.search(r"n1 \(joins late\) .* stage 0 +41 ", picture)
    assert "n2 killed" in picture
    assert "SIGKILL: node n2" in picture


def test_anything_else_gets_lines() -> None:
    assert isinstance(open_screen(began_s=0.0, stream=io.StringIO()), PlainScreen)


def test_lines_come_again_after_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    out = io.StringIO()
    plain = PlainScreen(0.0, out)
    plain.show(SCENE)
    monkeypatch.setattr(screen, "LINE_EVERY_S", 0.0)
    plain.show(SCENE)
    assert len(out.getvalue().splitlines()) == 2


def test_a_node_that_has_a_step_but_no_stages_yet_has_no_replicas() -> None:
    def cluster(*stages):
        node = PipelineSnapshot(
            name="n1", role="r", fate="up", state="serving", step=0, members_by_stage=stages
        )
        return PipelineCluster((node,))

    assert cluster().fewest_replicas == PipelineCluster(()).fewest_replicas == 0
    assert cluster(3, 2).fewest_replicas == 2

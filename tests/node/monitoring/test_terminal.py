"""The lines for a person who has started a node in a terminal."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import trio

from murmura.node.daemon.monitoring.terminal import (
    end_lines,
    first_lines,
    progress_line,
    replaces_log,
)
from murmura.node.machine.host.config import load
from murmura.node.machine.host.logs import TerminalFormatter
from murmura.node.machine.lifecycle.state import NodeLifecycle
from murmura.node.stored.run.join_command import JoinCommand
from murmura.protocols.learning.answers import Answers, Score
from murmura.protocols.run.data import ChatsSpec, TurnsSpec
from murmura.swarm.mode import Progress
from testkit.swarm.tiny import tiny_run
from tests.node.cli.samples import progress_view


def test_a_line_says_how_far_it_is_how_good_and_with_whom() -> None:
    progress = Progress(
        in_run=True, step=1200, steps=4000, loss=2.34567, samples_per_second=81.23, peers=3
    )
    assert progress_line(progress_view(progress, 5400.0)) == (
        "step 1,200 of 4,000 · loss 2.346 · 81.23 samples/s · with 2 others · 1 h 30 min left"
    )


def test_a_line_says_what_it_waits_for_and_shows_it_as_text() -> None:
    progress = Progress(peers=1, waiting_for="2 more nodes\x1b[2J")
    assert (
        progress_line(progress_view(progress, 10.0)) == r"alone · waiting for 2 more nodes\x1b[2J"
    )


def test_the_end_names_commands_that_work_for_any_name_of_a_run() -> None:
    lines = end_lines(Progress(step=300, steps=300), "Oma's Briefe; rm -rf /", 60.0, 90.0)
    assert "murmura export Oma-s-Briefe--rm--rf.safetensors" in lines


def test_the_start_says_how_others_join() -> None:
    how, note, _ = first_lines(JoinCommand("letters", "each member needs a copy"))
    assert "`murmura run letters --join INVITE`" in how
    assert note == "each member needs a copy"
    assert "`murmura invite`" in next(first_lines(JoinCommand()))


def test_the_end_of_a_run_on_conversations_has_the_score_and_suggests_chat() -> None:
    answers = Answers(30, Score(12, 11, 40), None)
    lines = end_lines(Progress(steps=30, answers=answers), "faq", 1.0, None, suffix="", chats=True)
    assert (
        "answers: 11 of 12 taught rows right (28 more not asked); `murmura eval --limit 0` asks"
        in lines
    )
    assert "then murmura chat faq\n" in lines
    plain = end_lines(Progress(steps=30), "faq", 1.0, None)
    assert "murmura generate" in plain
    assert "answers" not in plain


def test_only_a_run_on_conversations_has_a_chat_format() -> None:
    turns = TurnsSpec(answer="A:", end=".")
    data = ChatsSpec(kind="chats", pattern="faq.csv", sha256="0" * 64, turns=turns)
    assert data.has_roles
    assert not tiny_run().data.has_roles


def test_the_terminal_does_not_call_a_training_node_serving(caplog) -> None:
    async def main() -> None:
        lifecycle = NodeLifecycle(isolated_after_s=30.0, first=True, drain_s=1.0)
        lifecycle.started()
        lifecycle.joined("first")
        lifecycle.has_state("collective", "has loaded the model")

    with caplog.at_level("INFO"):
        trio.run(main)
    assert caplog.messages[-1] == "state: serving (collective: has loaded the model)"
    assert TerminalFormatter().format(caplog.records[-1]) == "state: active"


@pytest.mark.parametrize(
    ("terminals", "flags", "replaced"),
    [
        ({"stdout", "stderr"}, {}, True),
        ({"stdout"}, {}, False),
        ({"stderr"}, {}, False),
        ({"stdout", "stderr"}, {"log_level": "info"}, False),
        ({"stdout", "stderr"}, {"log_format": "json"}, False),
    ],
)
def test_the_display_replaces_the_log_unless_it_is_redirected_or_configured(
    terminals: set[str],
    flags: dict[str, str],
    replaced: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    effective = load(flags, environ={"HOME": str(tmp_path)})
    for name in ("stdout", "stderr"):
        monkeypatch.setattr(getattr(sys, name), "isatty", lambda name=name: name in terminals)
    assert replaces_log(effective) is replaced

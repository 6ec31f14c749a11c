"""The live screen: what it draws of each mode, narrow and wide, and what it does when the daemon dies."""

from __future__ import annotations

import copy
import io
import json
import math
import re
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from rich.console import Console

from murmura.node.commands.cli.render import status_lines
from murmura.node.commands.cli.watch import Watched, sparkline, watch
from murmura.node.errors import NotRunningError
from murmura.node.modes import MODES
from murmura.node.stored.history.curves import History, Point
from tests.node.cli.samples import PEER, STATUS

OTHER = f"12D3KooW{'A' * 44}"
EXPERT = {"epoch": 1, "rows": 3, "steps": 2, "staleness": 0.0, "age_seconds": 1.0, "here": True}
SECTIONS: dict[str, dict[str, Any]] = {
    "pipeline": {
        "members_by_stage": [1, 1, 0],
        "members": [{"peer_id": PEER, "stage": 0}, {"peer_id": OTHER, "stage": 1}],
    },
    "gossip": {
        "members": [
            {
                "peer_id": OTHER,
                "models": 7,
                "refused": 0,
                "pushes_taken": 2,
                "last_model_seconds": 1.2,
            }
        ]
    },
    "collective": {
        "fragments": [
            {
                "numbers": 1000,
                "averaged_at_step": 30,
                "line": "aa",
                "round": "averaging",
                "steps_not_averaged": 11,
            }
        ],
        "members": [{"peer_id": OTHER}],
    },
    "moe": {
        "experts": 2,
        "experts_alive": 1,
        "experts_hosted": 1,
        "grid": [2],
        "layers": ["ffn"],
        "table": [
            {"expert": "ffn.0", "hosts": [PEER]} | EXPERT,
            {"expert": "ffn.1", "hosts": []} | EXPERT,
        ],
    },
    "routed": {"experts": 3, "own_expert": "shop", "copies": 2},
}
SEEN = {
    "pipeline": ("stage 0", "attic (here)", "nobody"),
    "gossip": ("neighbour", OTHER[-8:]),
    "collective": ("last averaged at step 30; 11 local steps since; averaging now", OTHER[-8:]),
    "moe": ("1 of 2 alive, 1 here", "!"),
    "routed": ("3 experts stored", "shop, confirmed by 2 connected members"),
}


def report_of(mode: str, **more: Any) -> dict[str, Any]:
    report = copy.deepcopy(STATUS)
    report["run"]["mode"] = mode
    supervision = {"up": True, "restarts": 0, "last_error": None}
    training = {"step": 41, "steps": 120, "loss": 2.5, "samples_per_second": 9.0, "peers": 2}
    report["services"] = {mode: training | SECTIONS[mode] | supervision | more}
    return report


def drawn(watched: Watched, width: int = 100, now_s: float = 0.0) -> str:
    console = Console(file=io.StringIO(), width=width, force_terminal=False)
    console.print(watched.screen(width, now_s))
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


@pytest.mark.parametrize("mode", sorted(MODES))
def test_every_mode_has_its_picture_in_wide_and_in_narrow_windows(mode: str) -> None:
    watched = Watched()
    watched.saw(report_of(mode))
    wide = drawn(watched)
    assert "41 of 120" in wide
    assert "isolated" in wide
    for text in SEEN[mode]:
        assert text in wide
    for width in (40, 20):
        lines = drawn(watched, width).splitlines()
        assert max(map(len, lines)) <= width


def test_a_daemon_that_dies_leaves_its_last_picture_and_is_taken_up_again() -> None:
    watched = Watched()
    watched.saw(report_of("pipeline"))
    watched.missed("no daemon answers", 100.0)
    watched.missed("no daemon answers", 160.0)
    gone = drawn(watched, now_s=165.0)
    assert "no answer for 1 min 5 s: no daemon answers" in gone
    assert "stage 0" in gone
    watched.saw(report_of("pipeline"))
    assert "no answer" not in drawn(watched)


def test_a_node_that_never_answered_is_waited_for() -> None:
    watched = Watched()
    watched.missed("no daemon answers", 0.0)
    assert "waiting for the node" in drawn(watched)


def test_names_are_text_and_never_markup_or_escapes() -> None:
    report = report_of("pipeline", role="[bold]x[/bold]\x1b[2J")
    report["run"]["name"] = "[red]evil[/red]\x1b]0;owned\x07"
    watched = Watched()
    watched.saw(report)
    screen = drawn(watched)
    assert "[red]evil[/red]\\x1b]0;owned\\x07" in screen
    assert "\x1b]" not in screen


def test_a_loss_that_is_no_number_is_not_drawn() -> None:
    watched = Watched()
    for loss in (3.0, float("nan"), None, 1.0):
        watched.saw(report_of("pipeline", loss=loss))
    assert "█▁" in drawn(watched)


def test_bars_are_scaled_to_what_is_shown() -> None:
    assert sparkline([1.0, 2.0, 3.0], 10) == "▁▅█"
    assert sparkline([9.0, 1.0, 2.0], 2) == "█▁", "all of it, however narrow"
    assert sparkline([5.0, 5.0], 10) == "▁▁"
    assert sparkline([], 10) == ""


def test_the_loop_goes_on_when_the_daemon_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    turns = 0

    def ask() -> dict[str, Any]:
        nonlocal turns
        turns += 1
        if turns == 2:
            raise NotRunningError("no daemon answers")
        if turns == 4:
            raise KeyboardInterrupt
        return report_of("gossip")

    monkeypatch.setattr("murmura.node.commands.cli.watch.TURN_S", 0.0)
    console = Console(file=io.StringIO(), width=60, force_terminal=True)
    with pytest.raises(KeyboardInterrupt):
        watch(ask, console)
    assert turns == 4


def watched_with_history(losses: Sequence[float | None]) -> Watched:
    """Feed losses through the daemon's history and JSON, as the control socket delivers them."""
    history = History(every_s=1.0)
    for step, loss in enumerate(losses):
        history.add(Point(float(step), step, loss, loss, samples_per_second=9.0, peers=2))
    report = report_of("collective", loss=losses[-1], held_out_loss=losses[-1])
    watched = Watched()
    watched.saw(json.loads(json.dumps(report | {"history": history.columns()})))
    return watched


def watched_without_history(losses: Sequence[float | None]) -> Watched:
    """Feed one loss per poll, as for an older daemon."""
    watched = Watched()
    for loss in losses:
        watched.saw(report_of("collective", loss=loss))
    return watched


@pytest.mark.parametrize("feed", [watched_with_history, watched_without_history])
@pytest.mark.parametrize("points", [2, 46, 47, 700])
@pytest.mark.parametrize("gap", [[], [None, math.nan, math.inf, -math.inf]])
def test_a_falling_loss_is_drawn_at_any_length_and_width(
    feed: Callable[[Sequence[float | None]], Watched], points: int, gap: list[float | None]
) -> None:
    watched = feed([*gap, *(float(loss) for loss in range(points, 0, -1)), *gap])
    for width in (1, 5, 20, 40, 80, 1000):
        screen = drawn(watched, width)
        assert max(map(len, screen.splitlines())) <= width
        if width >= 40:
            (bars,) = re.findall(r"(?m)^loss +(█[▁-█]*▁) ", screen)
            assert list(bars) == sorted(bars, reverse=True)


@pytest.mark.parametrize(("loss", "text"), [(None, "-"), (math.nan, "nan"), (math.inf, "inf")])
def test_a_history_without_a_finite_loss_has_no_curve(loss: float | None, text: str) -> None:
    screen = drawn(watched_with_history([loss] * 100))
    assert f"validation loss {text}" in screen
    assert re.search(r"(?m)^loss *$", screen)


def test_a_training_node_is_described_without_internals() -> None:
    report = report_of("collective", in_run=True) | {"healthy": True}
    report["life"] |= {"state": "serving", "reason": "collective: has loaded the model"}
    watched = Watched()
    watched.saw(report)
    screen = drawn(watched)
    assert "training; active for 1 min 2 s" in screen
    assert not re.search("serving|fragment|outer|services", screen)


def test_the_score_both_samples_and_the_rate_of_the_run_are_drawn() -> None:
    history = History(every_s=1.0)
    for step, rate in enumerate((None, 9.0, 17.0)):
        history.add(Point(float(step), step, 1.0, None, 9.0, 2, run_samples_per_second=rate))
    report = report_of(
        "collective",
        answers={"step": 9, "taught": None, "held_out": {"asked": 4, "right": 0, "rows": 4}},
        sample={"step": 9, "prompt": "Who?", "text": "Ann"},
        taught_sample={"step": 9, "prompt": "When?", "text": "[b]nine\x1b"},
    )
    watched = Watched()
    watched.saw(report | {"history": history.columns()})
    screen = drawn(watched)
    assert "0 of 4 held-out rows right; `murmura eval --limit 0` asks all rows" in screen
    assert "sample held out: Who? Ann" in screen
    assert r"sample taught: When? [b]nine\x1b" in screen
    assert "whole run samples/s ▁█ 17" in screen


def test_64_members_fit_one_screen_with_this_nodes_own_work() -> None:
    members = [{"peer_id": f"{OTHER}{number:02}"} for number in range(63)]
    suspects = [row | {"reason": "too large", "suspended_rounds": 3} for row in members[:20]]
    report = report_of("collective", members=members, suspects=suspects)
    work = {"name": None, "accepted": 9_000_000, "unconfirmed": 0}
    rows = [*(work | row for row in members), work | {"peer_id": PEER, "accepted": 7}]
    table = {"unit": "tokens", "contributors": rows, "up": True, "restarts": 0}
    report["services"]["contributions"] = table
    watched = Watched()
    watched.saw(report)
    assert len(drawn(watched, 80).splitlines()) <= 24
    assert "and 51 more" in drawn(watched, 80)
    text = "\n".join(status_lines(report))
    assert "attic: 7 tokens\n           60 more" in text
    assert "suspect    17 more" in text
    assert sum("too large" in line for line in status_lines(report, everything=True)) == 20

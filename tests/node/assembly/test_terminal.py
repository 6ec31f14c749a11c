"""The lines for a person who has started a node in a terminal."""

from __future__ import annotations

import dataclasses
import sys
from pathlib import Path

import pytest

from murmura.node.assembly.terminal import end_lines, first_lines, progress_line, replaces_log
from murmura.node.host.config import load
from murmura.protocols.run import DocumentsSpec
from murmura.swarm.mode import Progress
from tests.swarm.tiny import tiny_run


def test_a_line_says_how_far_it_is_how_good_and_with_whom() -> None:
    progress = Progress(
        in_run=True, step=1200, steps=4000, loss=2.34567, samples_per_second=81.23, peers=3
    )
    assert progress_line(progress, 5400.0) == (
        "step 1,200 of 4,000 · loss 2.346 · 81.2 samples/s · with 2 others · 1 h 30 min left"
    )


def test_a_line_says_what_it_waits_for_and_shows_it_as_text() -> None:
    progress = Progress(peers=1, waiting_for="2 more nodes\x1b[2J")
    assert progress_line(progress, 10.0) == r"alone · waiting for 2 more nodes\x1b[2J"


def test_the_end_names_commands_that_work_for_any_name_of_a_run() -> None:
    lines = end_lines(Progress(step=300, steps=300), "Oma's Briefe; rm -rf /", 60.0, 90.0)
    assert "murmura export Oma-s-Briefe--rm--rf.safetensors" in lines


def test_whoever_has_text_of_his_own_is_told_that_friends_need_it() -> None:
    assert any("--data" in line for line in first_lines(tiny_run()))
    assert not any("--data" in line for line in first_lines(None))


@pytest.mark.parametrize(
    ("private", "shared", "says"),
    [
        (False, False, "needs a copy"),
        (False, True, "anyone who finds it"),
        (True, False, "anyone with the invite"),
    ],
)
def test_who_begins_a_run_is_told_to_whom_the_text_goes(
    private: bool, shared: bool, says: str
) -> None:
    data = DocumentsSpec(kind="documents", pattern="/letters", sha256="0" * 64)
    run = dataclasses.replace(tiny_run(), data=data)
    assert says in next(first_lines(run, private=private, shared=shared))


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

"""Log lines: one per event, with their facts, never forged, never a flood."""

from __future__ import annotations

import errno
import io
import json
import logging
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from murmura.node.machine.host import logs
from murmura.node.machine.host.logs import RepeatFilter, about, flush_all, set_up, utc_text

log = logging.getLogger("murmura.node.test")


@pytest.fixture
def root_logger_restored() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    for added in set(root.handlers) - set(handlers):
        added.close()
    root.handlers[:], root.level = handlers, level


pytestmark = pytest.mark.usefixtures("root_logger_restored")


def test_a_line_carries_the_facts_it_was_logged_inside() -> None:
    stream = io.StringIO()
    set_up(stream=stream, journal=False)
    with about(step=12), about(microbatch=340):
        log.info("microbatch done: peer=%s", "9mWnXhQa")
    log.info("outside")
    first, second = stream.getvalue().splitlines()
    assert first.endswith(
        "INFO    node.test: microbatch done: peer=9mWnXhQa step=12 microbatch=340"
    )
    assert second.endswith(" node.test: outside")


def test_json_lines_have_facts_as_keys_and_an_exception_in_one_line() -> None:
    stream = io.StringIO()
    set_up(stream=stream, style="json", journal=False)
    with about(round=3, level="cannot hide the real one"):
        try:
            raise ValueError("broken")
        except ValueError:
            log.exception("round failed")
    (line,) = stream.getvalue().splitlines()
    data = json.loads(line)
    assert data["round"] == 3
    assert data["level"] == "error"
    assert data["message"] == "round failed"
    assert "ValueError: broken" in data["exception"]


def test_text_with_control_characters_cannot_forge_a_line() -> None:
    stream = io.StringIO()
    set_up(stream=stream, journal=False)
    log.info("name=%s", "x\n2026-01-01T00:00:00.000Z ERROR node: all is lost\x1b[31m")
    (line,) = stream.getvalue().splitlines()
    assert r"x\n2026" in line
    assert "\x1b" not in line


def test_under_journald_every_line_says_its_priority() -> None:
    stream = io.StringIO()
    set_up(stream=stream, journal=True)
    log.warning("careful")
    try:
        raise ValueError("broken")
    except ValueError:
        log.exception("failed")
    lines = stream.getvalue().splitlines()
    assert lines[0].startswith("<4>")
    assert len(lines) > 3
    assert all(line.startswith("<3>") for line in lines[1:])


def record(message: str, created: float, level: int = logging.INFO) -> logging.LogRecord:
    made = logging.LogRecord("node.test", level, "", 0, message, (), None)
    made.created = created
    return made


def test_a_repeated_phrase_is_written_a_few_times_and_then_counted() -> None:
    repeats = RepeatFilter(repeats_max=3, window_s=60.0)
    written = [repeats.filter(record("peer gone", created)) for created in range(10)]
    assert written == [True] * 3 + [False] * 7
    again = record("peer gone", 61.0)
    assert repeats.filter(again)
    assert again.facts == {"repeats_dropped": 7}  # type: ignore[attr-defined]


def test_errors_and_other_phrases_are_never_dropped() -> None:
    repeats = RepeatFilter(repeats_max=1)
    assert repeats.filter(record("one", 0.0))
    assert repeats.filter(record("two", 0.0))
    assert all(repeats.filter(record("bad", 0.0, logging.ERROR)) for _ in range(5))


def test_times_are_utc_and_sort_as_text() -> None:
    assert utc_text(0.0) == "1970-01-01T00:00:00.000Z"
    assert utc_text(1.5) < utc_text(10.25)


def test_the_keys_of_a_json_line_are_those_that_operators_are_told() -> None:
    stream = io.StringIO()
    set_up(stream=stream, style="json", journal=False, level="debug")
    with about(step=1, microbatch=2, round=3, peer="x"):
        log.info("said")
        try:
            raise ValueError("broken")
        except ValueError:
            log.exception("failed")
    text = (Path(__file__).parents[3] / "docs/reference/node.md").read_text("utf-8")
    _, _, after = text.partition("A line of JSON has these keys")
    table = after.partition("\n## ")[0]
    told = {
        name
        for row in re.findall(r"^\| (`.*?) \|", table, re.MULTILINE)
        for name in re.findall(r"`(\w+)`", row)
    }
    found = {key for line in stream.getvalue().splitlines() for key in json.loads(line)}
    assert found == told - {"repeats_dropped"}


def test_a_closed_terminal_keeps_nothing_from_ending(monkeypatch: pytest.MonkeyPatch) -> None:
    """What could not be written is tried again by every flush, and fails each time."""

    class Closed(io.StringIO):
        def flush(self) -> None:
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(sys, "stdout", Closed())
    flush_all()


def test_a_terminal_shows_plain_warnings_and_the_file_has_every_line(tmp_path: Path) -> None:
    stream = io.StringIO()
    logs.set_up_terminal(stream)
    logs.add_file(tmp_path / "node.log")
    log.info("checkpoint written: version=%d", 3)
    log.info("healthy again", extra=logs.DISPLAY)
    log.warning("peer down: peer=%s", "\x1b[2J")
    log.warning("overfitting", extra=logs.NO_DISPLAY)
    log.error("service crashed", exc_info=ValueError("broken"))
    assert stream.getvalue().splitlines() == [
        "healthy again",
        r"warning: peer down: peer=\x1b[2J",
        "error: service crashed (the log has the traceback)",
    ]
    written = (tmp_path / "node.log").read_text()
    assert re.findall(r"Z (\w+) +node.test", written) == [*["INFO"] * 2, *["WARNING"] * 2, "ERROR"]
    assert "ValueError: broken" in written


def test_the_log_file_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "FILE_BYTES_MAX", 1000)
    logs.set_up_terminal(io.StringIO())
    logs.add_file(tmp_path / "node.log")
    for number in range(100):
        log.error("failure: number=%d", number)
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) <= 2000
    assert (tmp_path / "node.log").read_text().endswith("number=99\n")


def test_an_unwritable_log_file_does_not_disturb_the_terminal(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    logs.set_up_terminal()
    logs.add_file(tmp_path / "missing" / "node.log")
    log.warning("the disk is full")
    assert capsys.readouterr().err == "warning: the disk is full\n"

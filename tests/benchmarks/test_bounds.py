"""A benchmark reports missed goals, and fails only if something has become worse."""

import importlib
import json
import math
import multiprocessing
import re
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

from benchmarks.bounds import Record, figure_names, judge, judge_all, print_report, report_and_exit

GOAL = 10
ROOT = Path(__file__).parents[2]
WITH_RECORDS = sorted(
    ".".join(path.relative_to(ROOT).with_suffix("").parts)
    for path in (ROOT / "benchmarks").rglob("*.py")
    if re.search(r"\bRecord\(.*noise=", path.read_text())
)


@pytest.mark.parametrize("sign", [1, -1], ids=["at least", "at most"])
@pytest.mark.parametrize(
    ("recorded", "measured", "is_missed", "has_failed"),
    [
        (None, 10, False, False),
        (None, 9, True, True),
        (20, 18, False, False),
        (20, 17, False, True),  # a regression that still reaches the goal
        (11, 9.5, True, True),  # noise does not lower a goal that was reached
        (8, 6, True, False),
        (8, 5, True, True),
        (8, math.nan, True, True),
    ],
)
def test_goals_and_records(sign, recorded, measured, is_missed, has_failed):
    goals = {"figure": sign * GOAL, "not measured": 0}
    at_least, at_most = (goals, {}) if sign > 0 else ({}, goals)
    records = {"figure": Record(sign * recorded, noise=2)} if recorded else {}
    verdict = judge({"figure": sign * measured}, at_least, at_most, records)
    assert (len(verdict.missed_goals), len(verdict.failures)) == (is_missed, has_failed)


@pytest.mark.parametrize(("measured", "code"), [(8, 0), (5, 1)])
def test_the_report_lists_a_missed_goal_and_exits_with_1_on_a_regression(measured, code, capsys):
    found = {"figure": measured}
    verdict = judge(found, {"figure": GOAL}, {}, {"figure": Record(8, noise=2)})
    with pytest.raises(SystemExit) as ended:
        report_and_exit(found, verdict, time.monotonic())
    report = json.loads(capsys.readouterr().out)
    assert report["missed_goals"] == [f"figure is {measured}, below 10"]
    assert (ended.value.code, report["ok"]) == (code, not code)


def test_a_figure_that_is_none_or_required_but_absent_fails():
    result = {"good": 1, "none": None}
    at_least, at_most = {"good": 0, "none": 0}, {"absent": 0}
    assert figure_names(judge(result, at_least, at_most).failures) == ["none"]
    assert figure_names(judge_all(result, at_least, at_most).failures) == ["absent", "none"]


def test_a_printed_report_keeps_its_digits_and_names_failures_on_stderr(capsys):
    result = {"figure": 1.2345678}
    assert print_report(result, judge(result, {"figure": GOAL}, {})) == 1
    printed = capsys.readouterr()
    assert json.loads(printed.out)["figure"] == 1.2345678
    assert printed.err == "figure is 1.2345678, below 10\n"


@pytest.fixture(scope="module")
def child():
    """Importing `gpu_cost` installs the simulated GPU, which later tests would find."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        yield pool


def bounds_of(module):
    tables = vars(importlib.import_module(module))

    def merged(suffix):
        return {k: v for name in tables if name.endswith(suffix) for k, v in tables[name].items()}

    return [merged(suffix) for suffix in ("AT_LEAST", "AT_MOST", "RECORDS")]


@pytest.mark.slow
@pytest.mark.parametrize("module", WITH_RECORDS)
def test_every_record_has_a_goal_and_passes_while_a_worse_result_fails(child, module):
    """Without a goal, nothing would be compared with it."""
    at_least, at_most, records = child.submit(bounds_of, module).result()
    assert records
    assert set(records) <= {*at_least, *at_most}
    for key, record in records.items():
        assert record.noise > 0
        assert not judge({key: record.value}, at_least, at_most, records).failures
        worse = record.value + 1.01 * record.noise * (-1 if key in at_least else 1)
        assert judge({key: worse}, at_least, at_most, records).failures

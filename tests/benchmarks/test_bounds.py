"""A benchmark reports missed goals, and fails only if something has become worse."""

import importlib
import json
import math
import time

import pytest

from benchmarks.bounds import Record, judge, report_and_exit

GOAL = 10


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


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["gpu_cost", "home_pipeline", "job", "mixtures", "papers", "published"]
)
def test_every_record_has_a_goal(name):
    """Otherwise nothing would be compared with it."""
    tables = vars(importlib.import_module(f"benchmarks.{name}.__main__"))
    goals = [table for key, table in tables.items() if key.endswith(("AT_LEAST", "AT_MOST"))]
    assert set(tables["RECORDS"]) <= set().union(*goals)

"""Every figure has one unit, named where it is declared: names, page and dashboard agree with it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from murmura.node.http.metrics import metric_units
from murmura.node.modes import MODES
from murmura.swarm.runtime.units import Unit

ROOT: Final = Path(__file__).resolve().parents[3]
PAGE: Final = (ROOT / "node" / "http" / "page" / "page.js").read_text("utf-8")
DASHBOARD: Final[dict[str, Any]] = json.loads(
    (ROOT / "deploy" / "grafana" / "murmura.json").read_text("utf-8")
)
_OF_KEYS: Final = {"_seconds": Unit.SECONDS, "_ms": Unit.MILLISECONDS, "_bytes": Unit.BYTES}
"""What the end of a key of the status says; keys promise that units are in their names."""


def _unit_of_key(key: str) -> Unit:
    return next((unit for end, unit in _OF_KEYS.items() if key.endswith(end)), Unit.NUMBER)


def test_names_of_metrics_say_their_base_unit() -> None:
    for name, unit in metric_units().items():
        said = next((end for end in ("_seconds", "_bytes") if end in name), "")
        said = "" if name.endswith("_per_second") else said
        assert said == unit.suffix, name


@pytest.mark.parametrize("mode", sorted(MODES))
def test_keys_of_the_status_say_the_unit_that_the_metric_names(mode: str) -> None:
    for metric in MODES[mode].metrics:
        if metric.unit is not Unit.PERCENT:  # the word says it: accuracy is shown to people
            assert metric.unit is _unit_of_key(metric.key), metric.key


def _shown_on_the_page() -> dict[str, str]:
    table = re.search(r"const PARTS = \[(.*?)\n\];", PAGE, re.DOTALL)
    assert table is not None
    rows = re.findall(r'\["(\w+)", "[^"]+"(?:, "([^"]+)")?\]', table[1])
    assert len(rows) == table[1].count("[")
    return dict(rows)


def test_the_page_writes_the_unit_behind_the_number() -> None:
    shown = _shown_on_the_page()
    for mode, info in MODES.items():
        for metric in info.metrics:
            if metric.key in shown:
                assert shown[metric.key] == metric.unit.symbol, f"{mode}: {metric.key}"


def _panels() -> Iterator[tuple[str, str, str]]:
    for panel in DASHBOARD["panels"]:
        for target in panel["targets"]:
            yield panel["title"], panel["fieldConfig"]["defaults"]["unit"], target["expr"]


_RATES: Final = {
    Unit.NUMBER: {"short"},
    Unit.SECONDS: {"percentunit", "short"},  # seconds a second: a share, or how many cores
    Unit.BYTES: {"Bps"},
}


@pytest.mark.parametrize(("title", "panel", "expression"), list(_panels()))
def test_a_panel_has_the_unit_of_what_it_asks_for(title: str, panel: str, expression: str) -> None:
    known = metric_units()
    for name in re.findall(r"murmura_\w+", expression):
        rate = "rate(" in expression
        assert panel in (_RATES[known[name]] if rate else {known[name].panel}), title
        # A number before the metric would be a unit that the code does not know of; per minute is one that people read.
        assert re.findall(r"[\d.]+ \* ", expression) in ([], ["60 * "] if rate else []), title

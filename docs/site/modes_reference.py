"""The table of what each mode can do, from the modes' own declarations."""

from __future__ import annotations

from collections.abc import Iterator

from murmura.node.modes import MODES
from murmura.protocols.run.traits import Feature, traits_of


def page() -> Iterator[str]:
    yield "# What each mode can do"
    yield (
        "In every mode, a run can be paused, stopped, resumed, amended, exported and evaluated. It"
        " survives a killed node and a full disk, and halts when training diverges. This page lists"
        " the differences. `make reference` generates it from the declarations by which Murmura"
        " refuses a run file or an option."
    )
    header = [
        _row("A run can", *(f"[{mode}](#{mode})" for mode in MODES)),
        "|---" * (1 + len(MODES)) + "|",
    ]
    lean = ("Yes" if traits_of(mode).takes_lean_experts else "No" for mode in MODES)
    yield "\n".join([*header, *map(_feature_row, Feature), _row("have 16-bit experts", *lean)])
    yield (
        "`murmura new` writes pipelines only of Hugging"
        " Face models. In `collective` mode, shards need a `recipe`, and some"
        " [features exclude each other](run-file.md#features-that-exclude-each-other)."
    )
    for mode, info in MODES.items():
        yield f"## {mode}"
        yield f"{info.summary[0].upper()}{info.summary[1:]}."
        lacks = traits_of(mode).lacks
        yield "\n".join(f"- It cannot {each.value}: {why}." for each, why in lacks.items())


def _feature_row(feature: Feature) -> str:
    return _row(feature.value, *("Yes" if traits_of(mode).has(feature) else "No" for mode in MODES))


def _row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"

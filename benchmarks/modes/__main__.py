"""Gossip and mixtures of experts on three daemons: `python -m benchmarks.modes --json`.

docs/results.md describes the method. Needs the extra `huggingface` and two idle cores.
"""

from __future__ import annotations

import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.bounds import Record, judge, print_report
from benchmarks.modes import gossip, mixture, texts
from benchmarks.modes.faulty import FAULTS
from benchmarks.modes.training import Task

AT_MOST: Final = {
    "gossip_loss_ratio": 1.02,
    "gossip_bytes_ratio": 2,
    "gossip_exports_differing": 0,
    "gossip_loss_ratio_with_bad_member": 1.03,
    "moe_loss_ratio": 1.05,
    "moe_export_error": 0.01,
    "moe_parameter_share": 0.6,
}
RECORDS: Final = {
    "gossip_bytes_ratio": Record(1.05, noise=0.4),
    "moe_parameter_share": Record(0.4, noise=0.1),
}
_SEED: Final = 7
_SOURCES: Final = {
    "gossip_loss_ratio": ("loss_ratio", "from_scratch", "lora"),
    "gossip_bytes_ratio": ("bytes_ratio", "from_scratch", "lora"),
    "gossip_exports_differing": ("exports_differing", "from_scratch", "lora", "bad_member"),
    "gossip_loss_ratio_with_bad_member": ("loss_ratio", "bad_member"),
    "moe_loss_ratio": ("loss_ratio", "moe"),
    "moe_export_error": ("export_error", "moe"),
    "moe_parameter_share": ("parameter_share", "moe"),
}
"""Each figure is the worst value of a key in these comparisons."""
_PARTS: Final = ("gossip", "bad_member", "independent", "moe")
_LENGTH: Final = ("--tokens", "250k", "--context", "128")


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option("--part", "parts", type=click.Choice(_PARTS), multiple=True, default=_PARTS)
@click.option(
    "--data",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="A UTF-8 text of 1 MB or more to pretrain on. [default: Python's documentation]",
)
@click.option(
    "--fault", type=click.Choice(list(FAULTS)), default="noise", help="Of the bad member."
)
@click.option("--seed", type=click.IntRange(0), default=_SEED, show_default=True)
@click.option(
    "--keep", type=click.Path(path_type=Path), help="A new directory for logs and exports."
)
def main(*, as_json: bool, keep: Path | None, **options: Any) -> None:
    """Measure, print, and exit 1 if a figure has regressed."""
    started_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="murmura-") as temporary:  # sockets need a short path
        folder = (keep or Path(temporary)).absolute()
        folder.mkdir(exist_ok=True)
        found = _measure(folder, **options)
    figures = {
        figure: max(values)
        for figure, (key, *names) in _SOURCES.items()
        if (values := [found[name][key] for name in names if name in found])
    }
    is_recorded = options["data"] is None and options["seed"] == _SEED
    verdict = judge(figures, {}, AT_MOST, RECORDS if is_recorded else {})
    result = _rounded(figures) | {name: _rounded(part) for name, part in found.items()}
    seconds = round(time.monotonic() - started_s)
    sys.exit(print_report(result | {"seconds": seconds}, verdict))


def _measure(
    folder: Path, *, parts: tuple[str, ...], data: Path | None, fault: str, seed: int
) -> dict[str, dict[str, Any]]:
    prose = texts.write_corpus(folder / "prose", data.read_text("utf-8") if data else texts.prose())
    tokenizer = texts.write_tokenizer(folder / "tokenizer", prose)
    pretraining = Task(prose, (*_LENGTH, "--tokenizer", str(tokenizer)), seed)
    dense = replace(pretraining, options=(*pretraining.options, "--size", "300k"))
    found = {}
    if "gossip" in parts:
        found["from_scratch"], base = gossip.against_collective(dense, "scratch")
        code = texts.write_corpus(folder / "code", texts.code())
        tuning = Task(code, (*_LENGTH, "--lora", "16"), seed)
        found["lora"], _ = gossip.against_collective(tuning, "lora", base)
    if "bad_member" in parts:
        found["bad_member"] = gossip.with_bad_member(dense, fault)
    if "independent" in parts:
        found["independent"] = gossip.from_independent_weights(dense)
    if "moe" in parts:
        found["moe"] = mixture.measure(pretraining)
    return found


def _rounded(figures: dict[str, Any]) -> dict[str, Any]:
    return {key: round(v, 4) if isinstance(v, float) else v for key, v in figures.items()}


if __name__ == "__main__":
    main()

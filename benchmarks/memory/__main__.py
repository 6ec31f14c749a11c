"""Peak resident memory of real daemons with large models, in GB of 10^9 bytes. Exits with 1 above a bound."""

from __future__ import annotations

import argparse
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from benchmarks.bounds import Record, figure_names, judge, print_report
from benchmarks.memory import math_kernel
from benchmarks.memory.baseline import measure_peft
from benchmarks.memory.daemons import CONTEXT, Case, measure
from benchmarks.memory.pipeline import measure_lora, measure_replicas
from benchmarks.memory.random_model import LLAMA_8B, LONG_CONTEXT, MINIMAL, write_random_model
from benchmarks.memory.serving import measure_prompts, measure_tuned
from benchmarks.memory.watching import GB
from murmura.node.commands.create.hub import model_on_disk
from murmura.swarm.runtime.system.calls import usable_cores

AT_LEAST: Final = {"speed_to_peft": 1.2}
AT_MOST: Final = {
    "lora_peak_gb": 5.5,
    "qlora_peak_gb": 3.2,
    "full_bytes_per_parameter": 28.0,
    "forecast_error": 0.2,
    "liveness_failures": 0,
    "pipeline_peak_gb": 3.0,
    "qlora_8b_peak_gb": 9.0,
    "serve_peak_ratio": 1.0,
    "serve_texts_differing": 0,
    "prompt_memory_growth": 5.0,
    "long_context_forecast_error": 0.2,
}
RECORDS: Final = {"speed_to_peft": Record(0.83, noise=0.14)}
_DEFAULT_PARTS: Final = ("full", "lora", "qlora", "peft")
_SERVING_PARTS: Final = ("prompt", "long_context", "serve")
_PARTS: Final = (*_DEFAULT_PARTS, *_SERVING_PARTS, "qlora_8b", "replicas", "pipeline")
_LARGE_PARTS: Final = ("lora", "qlora", "peft", "pipeline", "serve")
_SMALL: Final = "HuggingFaceTB/SmolLM2-135M"
_LARGE: Final = "HuggingFaceTB/SmolLM2-1.7B"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.memory", description=__doc__)
    add = parser.add_argument
    add("--json", action="store_true", help="print one JSON object")
    add(
        "--all",
        action="store_true",
        help="also pipelines and an 8B model, which needs 17 GB of disk",
    )
    add("--serving", action="store_true", help="measure `murmura serve` and long contexts instead")
    add("--part", action="append", choices=_PARTS, help="run only this part; may be repeated")
    add("--threads", type=int, default=usable_cores())
    options = parser.parse_args()
    rows = {}
    parts = _SERVING_PARTS if options.serving else _DEFAULT_PARTS
    for part in options.part or (_PARTS if options.all else parts):
        with tempfile.TemporaryDirectory() as folder:
            rows[part] = _measure(part, Path(folder), options.threads)
        print(f"{part}: {rows[part]}", file=sys.stderr)
    figures = summarize(rows)
    verdict = judge(figures, AT_LEAST, AT_MOST, RECORDS)
    figures["above_bound"] = figure_names(verdict.missed_goals)
    return print_report(figures | rows, verdict, indent=None if options.json else 2)


def summarize(rows: dict[str, dict[str, Any]]) -> dict[str, Any]:
    """Return the figures that have bounds."""
    named = {f"{part}_{key}": value for part, row in rows.items() for key, value in row.items()}
    figures = {key: named[key] for key in AT_MOST if key in named}
    if errors := [row["forecast_error"] for row in rows.values() if "forecast_error" in row]:
        figures["forecast_error"] = max(errors)
        figures["liveness_failures"] = sum(row.get("liveness_failures", 0) for row in rows.values())
    if compared := rows.keys() & rows.get("peft", {}).keys():
        figures["speed_to_peft"] = min(
            round(rows[part]["tokens_per_second"] / rows["peft"][part]["tokens_per_second"], 2)
            for part in compared
        )
    return figures


def _measure(part: str, folder: Path, threads: int) -> dict[str, Any]:
    model = Path(model_on_disk(_LARGE if part in _LARGE_PARTS else _SMALL))
    lora = Case(
        model=model,
        limit_gb=5.5,
        stall_timeout_s=5.0,
        options={"rank": 16, "base_bits": 16},
        threads=threads,
    )
    qlora = replace(lora, limit_gb=3.2, options={"rank": 16, "base_bits": 4})
    match part:
        case "lora":
            return measure(lora)
        case "qlora":
            return measure(qlora)
        case "qlora_8b":
            model = write_random_model(folder, LLAMA_8B, tokenizer=model)
            return measure(
                replace(
                    qlora, model=model, limit_gb=9.0, stall_timeout_s=30.0, steps=1, evaluates=False
                )
            )
        case "serve":
            return measure_tuned(qlora, folder)
        case "prompt":
            model = write_random_model(folder, LONG_CONTEXT, tokenizer=model)
            return measure_prompts(model, threads)
        case "long_context":
            model = write_random_model(folder, LONG_CONTEXT, tokenizer=model)
            case = replace(lora, model=model, limit_gb=3.0, stall_timeout_s=60.0, evaluates=False)
            return measure(replace(case, steps=1, context=4096, command=math_kernel.COMMAND))
        case "replicas":
            return measure_replicas(model, folder)
        case "pipeline":
            return measure_lora(model, folder)
        case "peft":
            return {
                name: measure_peft(
                    model, quantized=name == "qlora", context=CONTEXT, threads=threads
                )
                for name in ("lora", "qlora")
            }
        case _:
            return _full(model, folder)


def _full(model: Path, folder: Path) -> dict[str, Any]:
    """An idle daemon has the libraries and the tokenizer loaded, with a model of negligible size."""
    minimal = write_random_model(folder, MINIMAL, tokenizer=model)
    idle = measure(
        Case(model=minimal, limit_gb=2.0, stall_timeout_s=60.0, steps=1, context=8, evaluates=False)
    )
    options = {"optimizer_bits": 8}
    row = measure(
        Case(model=model, limit_gb=4.5, stall_timeout_s=3.0, options=options, daemons=2, steps=8)
    )
    per_parameter = (row["peak_gb"] - idle["peak_gb"]) * GB / row["parameters"]
    return row | {"idle_gb": idle["peak_gb"], "bytes_per_parameter": round(per_parameter, 1)}


if __name__ == "__main__":
    sys.exit(main())

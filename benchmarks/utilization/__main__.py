"""Utilization of daemons with emulated GPUs: `python -m benchmarks.utilization --json`.

docs/results.md describes the method. Needs the extra `huggingface`, two idle cores, 12 GB of memory,
and 15 GB in the temporary directory, which must be on a disk.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import click
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, PreTrainedTokenizerFast

from benchmarks.bounds import Verdict, judge_all, print_report
from benchmarks.utilization.daemons import Case, measure
from murmura.node.machine.control.local import MURMURA
from murmura.swarm.inputs.huggingface.causal_lm import skeleton

AT_LEAST: Final = {"utilization": 0.95}
AT_MOST: Final = {
    "blocking_cpu_seconds_per_100m": 0.6,
    "codec_cpu_seconds_per_100m": 1.1,
    "join_download_ratio": 5.5,
    "restart_bytes_per_parameter": 1.1,
    "disk_gb_per_hour": 10.0,
    "plan_error": 0.1,
}
_LLAMA_60M: Final = {
    "vocab_size": 32_768,
    "hidden_size": 512,
    "intermediate_size": 2048,
    "num_hidden_layers": 10,
    "num_attention_heads": 8,
}
_CONTEXT: Final = 1024
_TOKENS_PER_S: Final = 10_000
_UPLOAD_MBIT_S: Final = 100


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option(
    "--keep", type=click.Path(path_type=Path), help="A new directory for logs and checkpoints."
)
def main(*, as_json: bool, keep: Path | None) -> None:
    """Measure, print, and exit 1 if a figure misses its bound."""
    started_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="murmura-") as name:  # a Unix socket needs a short path
        folder = (keep or Path(name)).absolute()
        case = write_case(folder, _LLAMA_60M)
        planned = planned_samples_per_second(case)
        found = measure(folder, case)
    found["plan_error"] = abs(planned / found["samples_per_second"] - 1)
    result = {key: round(value, 3) for key, value in found.items()}
    about = {"parameters": case.parameters, "seconds": round(time.monotonic() - started_s)}
    sys.exit(print_report(result | about | {"gpu": "emulated"}, verdict_on(result)))


def write_case(folder: Path, sizes: Mapping[str, Any]) -> Case:
    """Write a model without weights, a text, and the run file of `murmura new`."""
    model = folder / "model"
    data = folder / "text.txt"
    run_file = folder / "run.toml"
    symbols = ["</s>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokenizer = Tokenizer(models.BPE({symbol: index for index, symbol in enumerate(symbols)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="</s>").save_pretrained(model)
    config = LlamaConfig(**sizes, tie_word_embeddings=True, bos_token_id=0, eos_token_id=0)
    config.save_pretrained(model)
    pages = sorted((Path(__file__).parents[2] / "docs").glob("*.md"))
    data.write_text("".join(page.read_text() for page in pages))
    options = "--model", str(model), "--context", str(_CONTEXT), "--tokens", "200M", "--no-owner"
    run_file.write_bytes(subprocess.check_output([*MURMURA, "new", str(data), *options]))
    return Case(
        run_file=run_file,
        data=data,
        parameters=sum(parameter.numel() for parameter in skeleton(config).parameters()),
        sample_s=_CONTEXT / _TOKENS_PER_S,
        upload_mbit_s=_UPLOAD_MBIT_S,
    )


def planned_samples_per_second(case: Case) -> float:
    """Return what `murmura plan` forecasts for each of two such peers."""
    speed = "--tokens-per-second", str(_TOKENS_PER_S), "--upload", f"{case.upload_mbit_s}Mbit"
    command = [*MURMURA, "plan", str(case.run_file), "--nodes", "2", *speed, "--json"]
    return float(json.loads(subprocess.check_output(command))["plans"][0]["samples_per_second"]) / 2


def verdict_on(result: Mapping[str, float]) -> Verdict:
    verdict = judge_all(result, AT_LEAST, AT_MOST)
    if result["disk_gb_per_hour"] <= 0:
        uncounted = "no writes were counted: the temporary directory is not on a disk"
        return Verdict(verdict.missed_goals, [*verdict.failures, uncounted])
    return verdict


if __name__ == "__main__":
    main()

"""Compare generation through three stages of real daemons with `transformers.generate`."""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import torch

from benchmarks.bounds import Record, Verdict, figure_names, judge, judge_all, print_report
from benchmarks.generate.answers import TOKENS, Answer, Baseline, through_stages
from benchmarks.generate.daemons import (
    CLIENT,
    STAGES,
    WAIT_S,
    figure,
    finished_run,
    run_file,
    stages_at,
)
from benchmarks.generate.drafts import measure_drafts
from benchmarks.generate.home import measure_home
from benchmarks.real_models.models import model_folder
from murmura.node.machine.control.local import LocalNode
from murmura.swarm.inputs.huggingface.language_model import language_model
from murmura.swarm.inputs.inference.model import LanguageModel
from testkit.llama_cpp import gguf_perplexity_ratio
from testkit.processes.links import open_links

_PAIRS: Final = 3
_STREAMS: Final = 4
_ROUND_TRIP_S: Final = 0.05
_LARGE: Final = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
_MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
_AT_LEAST: Final = {"speed_ratio_to_local": 0.8, "gguf_perplexity_ratio": 0.99}
_AT_MOST: Final = {
    "greedy_tokens_differing": 0,
    "greedy_tokens_differing_after_kill": 0,
    "failover_seconds": 3,
    "gguf_perplexity_ratio": 1.01,
}
_RECORDS: Final = {
    "gguf_perplexity_ratio": Record(0.99994, noise=0.005),
    "tokens_per_trip": Record(3.2, noise=0.4),
}
_HOME_AT_LEAST: Final = {"tokens_per_trip": 2.5}
_HOME_AT_MOST: Final = {
    "token_seconds_while_training": 0.7,
    "prompt_seconds": 7,
    "greedy_tokens_differing": 0,
}


def measure(folder: Path, source: Path, threads: int) -> dict[str, Any]:
    run = run_file(folder, source)
    export = folder / "export"
    with finished_run(folder / "near", run, (0, 1, 2, 1), threads) as (client, hosts):
        client.ask("export", timeout_s=WAIT_S, path=str(export), dtype="float32")
        baseline = Baseline(export)
        model = _model_at(client, source)
        expected = baseline.answer()
        figures = _one_stream(model, baseline)
        print(f"one stream: {figures}", file=sys.stderr)
        figures |= _failover(model, baseline.prompt, expected, hosts)
        figures["four_streams"] = _streams(model, baseline, expected)
    with (
        open_links() as links,
        finished_run(folder / "far", run, range(STAGES), threads, links) as (client, _),
    ):
        for link in links.of(CLIENT):
            link.delay_s = _ROUND_TRIP_S / 2
        distant = through_stages(_model_at(client, source), baseline.prompt)
        if around := links.ways_around():
            raise RuntimeError(f"connections bypass the delay: {around}")
    figures["links_50_ms"] = {
        "round_trip_seconds": _ROUND_TRIP_S,
        "tokens_per_second": round(distant.rate, 2),
        "speed_ratio_to_local": round(distant.rate / figures["local_tokens_per_second"], 3),
        "greedy_tokens_differing": distant.differing(expected),
    }
    return figures | {"gguf_perplexity_ratio": gguf_perplexity_ratio(export)}


def _model_at(client: LocalNode, source: Path) -> LanguageModel:
    return language_model(source, stages_at(client).session, None)


def _one_stream(model: LanguageModel, baseline: Baseline) -> dict[str, Any]:
    """The two sides take turns, so that both see the same machine."""
    pairs = [(through_stages(model, baseline.prompt), baseline.answer()) for _ in range(_PAIRS)]
    ratios = [round(ours.rate / theirs.rate, 3) for ours, theirs in pairs]
    return {
        "tokens": len(pairs[0][0].tokens),
        "greedy_tokens_differing": max(ours.differing(theirs) for ours, theirs in pairs),
        "tokens_per_second": round(statistics.median(ours.rate for ours, _ in pairs), 2),
        "local_tokens_per_second": round(statistics.median(theirs.rate for _, theirs in pairs), 2),
        "speed_ratio_to_local": statistics.median(ratios),
        "speed_ratios": ratios,
    }


def _failover(
    model: LanguageModel, prompt: list[int], expected: Answer, hosts: list[LocalNode]
) -> dict[str, Any]:
    # The leader fills empty stages first, whichever stage a node asks for.
    stage = statistics.mode(figure(node, "stage") for node in hosts)
    replicas = [node for node in hosts if figure(node, "stage") == stage]

    def kill() -> None:
        (computing,) = (node for node in replicas if figure(node, "generation_cache_bytes"))
        computing.kill()

    answer = through_stages(model, prompt, kill)
    return {
        "greedy_tokens_differing_after_kill": answer.differing(expected),
        "killed_stage": stage,
        "failover_seconds": round(max(b - a for a, b in pairwise(answer.times_s)), 2),
    }


def _streams(model: LanguageModel, baseline: Baseline, expected: Answer) -> dict[str, Any]:
    began_s = time.perf_counter()
    with ThreadPoolExecutor(_STREAMS) as pool:
        answers = list(pool.map(through_stages, [model] * _STREAMS, [baseline.prompt] * _STREAMS))
    rate = _STREAMS * TOKENS / (time.perf_counter() - began_s)
    batched = _STREAMS * baseline.answer(batch=_STREAMS).rate
    return {
        "tokens_per_second": round(rate, 2),
        "local_batch_tokens_per_second": round(batched, 2),
        "speed_ratio_to_local": round(rate / batched, 3),
        "greedy_tokens_differing": max(answer.differing(expected) for answer in answers),
    }


def _verdict_on(figures: dict[str, Any], records: dict[str, Record]) -> Verdict:
    cases = figures, figures["four_streams"], figures["links_50_ms"]
    differing = max(case["greedy_tokens_differing"] for case in cases)
    judged = figures | {"greedy_tokens_differing": differing}
    if judged["gguf_perplexity_ratio"] is None:  # llama.cpp is not installed
        del judged["gguf_perplexity_ratio"]
    return judge(judged, _AT_LEAST, _AT_MOST, records)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add(
        "--model",
        default=_MODEL,
        help="a model with a chat template",
    )
    add("--home", action="store_true", help=f"home links, and --model drafting for {_LARGE}")
    add("--threads", type=int, default=1, help="torch threads per process")
    add("--json", action="store_true", help="print one line of JSON")
    options = parser.parse_args()
    started_s = time.monotonic()
    torch.set_num_threads(options.threads)
    model = model_folder(options.model)
    records = _RECORDS if options.model == _MODEL else {}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if options.home:
            figures = measure_home(folder)
            print(f"home links: {figures}", file=sys.stderr)
            figures |= measure_drafts(folder / "d", model_folder(_LARGE), model, options.threads)
            verdict = judge_all(figures, _HOME_AT_LEAST, _HOME_AT_MOST, records)
            missed = verdict.missed_goals
        else:
            figures = measure(folder, model, options.threads)
            verdict = _verdict_on(figures, records)
            missed = figure_names(verdict.missed_goals)
    figures |= {"missed": missed, "seconds": round(time.monotonic() - started_s)}
    return print_report(figures, verdict, indent=None if options.json else 2)


if __name__ == "__main__":
    raise SystemExit(main())

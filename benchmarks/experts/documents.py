"""Four members with unlike documents: routing, withdrawal, a bad expert, and the baselines."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from benchmarks.bounds import Record
from benchmarks.experts.daemons import Members, train_together
from benchmarks.experts.texts import PROMPT, ROW, row_losses, write_datasets
from benchmarks.own_data.daemons import murmura
from murmura.swarm.results.expert_library.library import Library

MODEL: Final = "distilbert/distilgpt2"
AT_LEAST: Final = {"routed_correctly": 0.85, "outputs_differing_before_withdrawal": 1}
AT_MOST: Final = {
    "loss_ratio_to_pooled": 1.05,
    "loss_ratio_to_averaging": 0.97,
    "outputs_differing_after_withdrawal": 0,
    "loss_ratio_with_bad_expert": 1.02,
}
RECORDS: Final = {"loss_ratio_to_averaging": Record(0.976, noise=0.02)}
"""Measured with seed 2. Other texts move it by 0.018."""
_OPTIONS: Final = ("--lora", "16", "--context", str(ROW), "--passes", "1")
_TUNED: Final = ("--batch", "1", "--lr", "2e-3")
"""For pooled training: 3% better than its defaults with seed 1. The others have their defaults."""
_COMPARED_EVERY: Final = 4


def measure(folder: Path, texts: Mapping[str, str], seed: int) -> dict[str, Any]:
    tests = write_datasets(folder / "data", texts, MODEL, seed)
    datasets = {name: folder / "data" / name for name in texts}
    rows = torch.cat(list(tests.values()))
    owners = [name for name, part in tests.items() for _ in part]
    own_data = ("--own-data", "--members", str(len(datasets)))
    with ThreadPoolExecutor(1) as pool:
        everything = {"all": folder / "data" / "pooled"}
        pooled = pool.submit(
            train_together, folder / "pooled", everything, MODEL, *_OPTIONS, *_TUNED
        )
        averaged = pool.submit(
            train_together, folder / "averaged", datasets, MODEL, *_OPTIONS, *own_data
        )
        library, routes, differing = _train_apart(folder / "experts", datasets, rows[:, :PROMPT])
        routes["oracle"] = owners
        adapters = {name: [library / each for each in route] for name, route in routes.items()}
        each = row_losses(MODEL, rows, adapters)
        for name, job in (("pooled", pooled), ("averaged", averaged)):
            each |= row_losses(MODEL, rows, {name: [job.result()] * len(rows)})
    loss = {name: float(losses.mean()) for name, losses in each.items()}
    right = sum(chosen == owner for chosen, owner in zip(routes["routed"], owners, strict=True))
    return {
        "loss_ratio_to_pooled": loss["routed"] / loss["pooled"],
        "loss_ratio_to_averaging": loss["routed"] / loss["averaged"],
        "routed_correctly": right / len(rows),
        **differing,
        "loss_ratio_with_bad_expert": loss["with_bad_expert"] / loss["routed"],
        "losses": loss,
        "losses_by_text": {
            name: dict(zip(texts, losses.view(len(texts), -1).mean(1).tolist(), strict=True))
            for name, losses in each.items()
        },
    }


def _train_apart(
    folder: Path, datasets: Mapping[str, Path], prompts: Tensor
) -> tuple[Path, dict[str, list[str]], dict[str, int]]:
    """Return the export, the founder's choices, and how many outputs the last expert changes."""
    first, *others, last = datasets
    with ExitStack() as stack:
        members = Members(folder, stack, datasets)
        library = members.found(first, MODEL, *_OPTIONS).library("cpu")
        for name in others:
            with members.member(name):
                pass
        never = _outputs(library, prompts)

        def differing() -> int:
            return int((_outputs(library, prompts) != never).any(1).sum())

        with members.member(last) as node:
            counts = {"outputs_differing_before_withdrawal": differing()}
            murmura(node.paths.state_dir, "experts", "--withdraw")
            counts["outputs_differing_after_withdrawal"] = differing()
            murmura(node.paths.state_dir, "experts", "--publish")
        routes = {"routed": [library.choose(prompt).name for prompt in prompts.tolist()]}
        members.add_bad_expert()
        routes["with_bad_expert"] = [library.choose(prompt).name for prompt in prompts.tolist()]
        return members.export(), routes, counts


def _outputs(library: Library, prompts: Tensor) -> Tensor:
    """Return the logits that `murmura serve` would sample from, for a share of the prompts."""
    logits = []
    for prompt in prompts[::_COMPARED_EVERY].tolist():
        with closing(library.open_session()) as session:
            logits.append(session.feed(prompt))
    return torch.stack(logits)

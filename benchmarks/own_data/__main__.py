"""Three daemons with different small texts, against each alone and one daemon on the pooled texts."""

from __future__ import annotations

import argparse
import math
import tempfile
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import torch

from benchmarks.bounds import judge_all, print_report
from benchmarks.own_data.daemons import train
from testkit.swarm.data.texts import Text, read_texts, score, write_dataset

AT_MOST: Final = {"loss_ratio_to_pooled": 1.05, "personal_ratio_to_alone": math.nextafter(1, 0)}
"""On the validation data. Every personal model must be strictly better than its member alone."""


def measure(folder: Path, texts: Mapping[str, Text], mode: str, fedprox: float) -> dict[str, Any]:
    data = {name: write_dataset(folder / "data" / name, {name: texts[name]}) for name in texts}
    single = {"pooled": write_dataset(folder / "data" / "pooled", texts), **data}
    own = ("--own-data", "--members", str(len(texts)), "--mode", mode)
    groups = {"plain": own, "fedprox": (*own, "--fedprox", str(fedprox))}
    with ThreadPoolExecutor(2) as pool:
        jobs = {name: pool.submit(train, folder / name, data, *groups[name]) for name in groups}
        jobs |= {name: pool.submit(train, folder / name, {name: single[name]}) for name in single}
    samples = {
        name: [status.get("samples_trained") for status in job.result().values()]
        for name, job in jobs.items()
    }
    plain, proximal = (_figures(folder, group, texts) for group in groups)
    return {**plain, "fedprox": {"mu": fedprox, **proximal}, "samples_trained": samples}


def _figures(folder: Path, group: str, texts: Mapping[str, Text]) -> dict[str, Any]:
    joint = Text(*map(b"".join, zip(*texts.values(), strict=True)))
    shared = min((folder / group).glob("*.best"), key=lambda file: score(file, joint.validation))

    def on(split: str) -> dict[str, Any]:
        loss = score(shared, getattr(joint, split))
        pooled = score(folder / "pooled" / "pooled.best", getattr(joint, split))
        members = {
            name: {
                "alone": score(folder / name / f"{name}.best", getattr(text, split)),
                "shared": score(shared, getattr(text, split)),
                "personal": score(folder / group / f"{name}.personal", getattr(text, split)),
            }
            for name, text in texts.items()
        }
        for losses in members.values():
            losses["personal_ratio_to_alone"] = losses["personal"] / losses["alone"]
        return {
            "loss_ratio_to_pooled": loss / pooled,
            "personal_ratio_to_alone": max(m["personal_ratio_to_alone"] for m in members.values()),
            "shared_loss": loss,
            "pooled_loss": pooled,
            "members": members,
        }

    return on("validation") | {"test": on("test")}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--data", type=Path, nargs=3, default=(), help="three texts of at least 70 kB")
    add("--mode", choices=("collective", "gossip"), default="collective")
    add("--fedprox", type=float, default=0.01, metavar="MU")
    add("--json", action="store_true", help="print one line of JSON")
    options = parser.parse_args()
    started_s = time.monotonic()
    try:
        texts = read_texts(options.data)
    except (OSError, ValueError) as error:
        parser.error(str(error))
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        figures = measure(Path(folder), texts, options.mode, options.fedprox)
    figures["seconds"] = round(time.monotonic() - started_s)
    verdict = judge_all(figures, {}, AT_MOST)
    return print_report(figures, verdict, indent=None if options.json else 2)


if __name__ == "__main__":
    raise SystemExit(main())

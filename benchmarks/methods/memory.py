"""The peak memory of a round with Just One Byte, beside inference and DiLoCo with AdamW."""

from __future__ import annotations

import multiprocessing
import re
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path

import torch

from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.ids import PeerID
from murmura.swarm.collective.assembly import choose_parts
from murmura.swarm.collective.replica.history import History
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.virtual.runs import edited, parsed


def peak_memory(run_file: str) -> dict[str, float]:
    """Return resident bytes per parameter, for 50M parameters that are all trained."""
    larger = edited(run_file, layers=4, width=1024, heads=8)
    kinds = ("inference", "one_byte", "diloco")
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, context, max_tasks_per_child=1) as pool:
        return {kind: pool.submit(_peak, larger, kind).result() for kind in kinds}


def _peak(run_file: str, kind: str) -> float:
    torch.set_num_threads(1)
    run = parsed(run_file)
    me = PeerID(b"benchmark")
    if kind == "diloco":
        run = replace(run, table=CollectiveSpec())
    task = open_task(run)
    batches = task.batches(0, salt=b"")
    before = _status_bytes("VmRSS")
    learner = Learner(run, task, batches, seed=run.seed)
    Path("/proc/self/clear_refs").write_text("5")  # forget the peak of loading, which all share
    if kind == "inference":
        learner.score(learner.flat, batches(0))
    else:
        replica = choose_parts(learner, run, me).replica
        replica.train(0)
        history = History(1, members=(member_name(me),))
        replica.apply(0, replica.propose(0, alone=True), history, overlapped=False, last=False)
    return round((_status_bytes("VmHWM") - before) / len(learner.flat), 1)


def _status_bytes(key: str) -> int:
    (kilobytes,) = re.findall(rf"{key}:\s*(\d+)", Path("/proc/self/status").read_text())
    return int(kilobytes) << 10

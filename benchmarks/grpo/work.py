"""The runs of one machine and of a group. Each machine is a forked process with one thread."""

from __future__ import annotations

import contextlib
import hashlib
import multiprocessing
import os
import random
import re
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch

import murmura
from benchmarks.grpo.policy import Policy, load
from benchmarks.grpo.sums import TRAINING, Sum

MEMBERS: Final = 4
_PROMPTS_PER_STEP: Final = 2
_INVITE_S: Final = 300
_STRATEGY: Final = murmura.DiLoCo(
    codec="e3m0",
    peers_to_start=MEMBERS,
    local_steps=3,
    outer_rate=2**0.5,
    outer_momentum=0.0,
    early_share=1.0,
    gather_floor_s=120.0,
    gather_ceiling_s=300.0,
)
"""The outer rate is the one that `total_steps` gives four members. The rounds are fixed, because
`total_steps` plans them by the clock, and makes spares of members that seem slow on a shared core."""

Result = dict[str, Any]


def alone(seed: int, rate: float, lengths: Sequence[int], unseen: Sequence[Sum]) -> Result:
    """Train without Murmura. The rate is constant, so a shorter run is a prefix of the longest."""
    return _in_processes([partial(_alone, seed, rate, lengths, unseen)])[0]


def group(seed: int, rate: float, steps: int, unseen: Sequence[Sum]) -> Result:
    """Train members that take equal shares of `steps`, over loopback."""
    with tempfile.TemporaryDirectory() as folder:
        member = partial(_member, Path(folder), seed, rate, steps, unseen)
        members = _in_processes([partial(member, place) for place in range(MEMBERS)])
    if len({member.pop("adapters") for member in members}) > 1:
        raise RuntimeError("the members ended with different adapters")
    return {"reward": members[0].pop("reward"), "members": members}


def _in_processes(jobs: Sequence[Callable[[], Result]]) -> list[Result]:
    torch.set_num_threads(1)
    load()  # once, for all processes
    with ProcessPoolExecutor(len(jobs), multiprocessing.get_context("fork")) as pool:
        futures = [pool.submit(job) for job in jobs]
        try:
            for future in as_completed(futures):
                future.result()
        except BaseException:  # the others could wait for the failed member forever
            for child in multiprocessing.active_children():
                child.terminate()
            raise
        return [future.result() for future in futures]


def _alone(seed: int, rate: float, lengths: Sequence[int], unseen: Sequence[Sum]) -> Result:
    policy = Policy(seed, rate)
    steps = _steps(policy, seed, 0)
    training: list[float] = []
    seconds, rewards = [0.0], []
    for length in lengths:
        started_s = _cpu_seconds()
        training += [next(steps) for _ in range(length - len(training))]
        seconds.append(seconds[-1] + _cpu_seconds() - started_s)
        rewards.append(policy.score(unseen))
    return {"rewards": rewards, "seconds": seconds[1:], "training_rewards": training}


def _member(
    folder: Path, seed: int, rate: float, steps: int, unseen: Sequence[Sum], place: int
) -> Result:
    policy = Policy(seed, rate)
    invite = _invite_in(folder / "0.out") if place else None
    started_s = _cpu_seconds()
    with (folder / f"{place}.out").open("w") as output, contextlib.redirect_stdout(output):
        attached = murmura.attach(
            policy.optimizer,
            invite,
            model=policy.model,
            strategy=None if place else _STRATEGY,
            steps=steps // MEMBERS,
            state_dir=folder / str(place),
            listen=("/ip4/127.0.0.1/tcp/0",),
        )
    own_steps, training = _steps(policy, seed, place), []
    with attached:
        while not attached.finished:
            training.append(next(own_steps))
    seconds = _cpu_seconds() - started_s
    status = attached.status()
    weights = b"".join(adapter.detach().numpy().tobytes() for adapter in policy.adapters)
    return {
        "cpu_seconds": seconds,
        "sent_bytes": status["network"]["sent_bytes"],
        "received_bytes": status["network"]["received_bytes"],
        "rounds": status["services"]["collective"]["rounds"],
        "training_rewards": training,
        "adapters": hashlib.sha256(weights).hexdigest(),
    } | ({} if place else {"reward": policy.score(unseen)})


def _steps(policy: Policy, seed: int, place: int) -> Iterator[float]:
    """Take a step for each item, which is its reward. Each place has its own prompts and samples."""
    rng = random.Random(f"{seed}/{place}")
    generator = torch.Generator().manual_seed(rng.getrandbits(32))
    while True:
        yield policy.step(rng.sample(TRAINING, _PROMPTS_PER_STEP), generator)


def _invite_in(output: Path) -> str:
    for _ in range(_INVITE_S):
        if output.exists() and (found := re.search(r"(murmura1\w+)\n", output.read_text())):
            return found[1]
        time.sleep(1)
    raise RuntimeError("the first member printed no invite")


def _cpu_seconds() -> float:
    """Return the time of all threads, and of the child processes that have ended, such as p2pd."""
    return sum(os.times()[:4])

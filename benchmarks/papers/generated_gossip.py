"""What variance correction does in a gossip run from `murmura new`, which starts from shared weights.

Real daemons train the byte model in the simulated world. Only `gossip.correct` differs.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from statistics import mean
from typing import Any, Final

import trio

from benchmarks.scaling.runs import PYTHON_SOURCE, SMALL
from murmura.protocols.gossip.settings import GossipSpec
from testkit.virtual.runs import edited, parsed
from testkit.world.world import World, play

_MEMBERS: Final = 4
_OPTIONS: Final = f"--mode gossip --members {_MEMBERS} --tokens 200k"


def measure(seeds: Sequence[int]) -> dict[str, Any]:
    with open(os.devnull, "wb") as log:
        losses = {
            name: [
                play(partial(_final_loss, seed=seed, correct=correct), seed, log_to=log.fileno())
                for seed in seeds
            ]
            for name, correct in (("corrected", True), ("uncorrected", False))
        }
    ratio = mean(losses["corrected"]) / mean(losses["uncorrected"])
    return {"generated_correction_loss_ratio": ratio, "generated_gossip": losses}


async def _final_loss(world: World, *, seed: int, correct: bool) -> float:
    nodes = owner, *others = [world.node(f"n{index}") for index in range(_MEMBERS)]
    text = edited(await owner.output(f"new {PYTHON_SOURCE} {_OPTIONS}"), **SMALL)
    text = text if correct else text.replace("correct = true", "correct = false")
    spec = parsed(text).settings(GossipSpec)
    assert (spec.same_start, spec.correct) == (True, correct), "the generated settings have changed"
    await trio.Path("run.toml").write_text(f"seed = {seed}\n{text}")
    owner.start("--run run.toml")
    invite = await owner.invite()
    for node in others:
        node.start(f"--join {invite}")
    await world.until(lambda: all(node.progress.finished for node in nodes))
    assert not world.errors, world.errors
    loss = owner.progress.held_out_loss
    assert loss is not None
    return round(loss, 4)

"""Three friends join a pipeline of three hosts, and no command follows: an emulated 32B on 3060s.

The sizes and speeds are those of `murmura plan` for Olmo-3.1-32B with rank 16, 4-bit weights and
activations, and instructions of 175 tokens. All machines have the base weights.

The figure compares steps. The pause between them, about 80 minutes on these links, is not played.
"""

from __future__ import annotations

import json
import os
import sys
from functools import partial
from pathlib import Path
from typing import Final

import trio

from murmura.protocols.pipeline.settings import pipeline_of
from murmura.swarm.pipeline.planning.timing import gradient_bytes, pushed_bytes
from testkit.world.homes import HOME_UPLOAD_BYTES_S, connect_homes
from testkit.world.kinds import Kind, Run
from testkit.world.node import Node
from testkit.world.world import World, play

_HOSTS: Final = 3
_MICROBATCHES: Final = 47
_STEPS: Final = 1000
"""Five passes over 10,000 instructions. Only a few steps before and after the recut are played."""
_MODEL_S: Final = 3.46
"""Both passes of a microbatch through all layers."""
_TENSOR_BYTES: Final = 553_776
_ADAPTER_BYTES: Final = 536_883_200
_LAYERS: Final = 12
_SCALE: Final = 62.0
"""The real job's bytes for each of the stand-in's."""
_TOLERANCE: Final = 0.1
_TIMED_STEPS: Final = 3
_PATIENCE_STEPS: Final = 6
_LIMIT_S: Final = 20_000.0
_KIND: Final = Kind(
    mode="pipeline",
    options=f"--model base --lora 64 --stages {_HOSTS} --context 64 --batch {_MICROBATCHES}",
    keys={
        "training.steps": _STEPS,
        "training.tokens": None,
        "training.passes": None,
        "training.evaluate_every": 0,
        "pipeline.activations": '"int8"',
        "pipeline.upload_mbit_s": HOME_UPLOAD_BYTES_S * 8 / _SCALE / 1e6,
        "pipeline.auto_recut": "true",  # as `murmura train` writes when it has to split a model
    },
    base={
        "num_hidden_layers": _LAYERS,
        "hidden_size": 128,
        "intermediate_size": 512,
        "head_dim": 32,
        "num_key_value_heads": 4,
        "initializer_range": 0.02,
    },
    layer_s=_MODEL_S / _LAYERS,
    speeds=(1.0,),
)


def measure(seed: int, log_to: int | None = None) -> dict[str, float]:
    """Return the speed of six hosts over that of three."""
    with Path(os.devnull).open("wb") as nowhere:
        return play(_scenario, seed, log_to=nowhere.fileno() if log_to is None else log_to)


async def _scenario(world: World) -> dict[str, float]:
    connect_homes(world, scale=_SCALE)
    run = Run(world, _KIND)
    owner = world.node("owner")
    await run.found(owner)
    join = partial(run.join, member=owner, flags=f"--model {owner.files}/first-base")
    for number in range(1, _HOSTS):
        await join(world.node(f"host{number}"))
    await world.until(lambda: owner.step >= 1, _LIMIT_S)
    _check_sizes(owner)
    three_s = await _step_s(world, owner)
    for number in range(_HOSTS):
        await join(world.node(f"friend{number}"))
    if await world.within(_PATIENCE_STEPS * three_s, lambda: _is_held(owner)):
        await _skip_pause(world, owner)
    six_s = await _step_s(world, owner)
    assert not world.errors, world.errors
    return {"six_hosts_to_three": round(three_s / six_s, 3)}


def _is_held(owner: Node) -> bool:
    return "recut" in (owner.progress.waiting_for or "")


async def _skip_pause(world: World, owner: Node) -> None:
    """Make the links fast until the new stages have trained a step."""
    links = world.internet.access.values()
    for link in links:
        link.scale = 1.0
    step = owner.step
    await world.until(lambda: owner.step > step, _LIMIT_S)
    for link in links:
        link.scale = _SCALE
    await world.until(lambda: owner.step > step + 1, _LIMIT_S)


async def _step_s(world: World, owner: Node) -> float:
    """Return the mean duration of the next steps. One must just have ended."""
    began_s, last = trio.current_time(), owner.step + _TIMED_STEPS
    await world.until(lambda: owner.step >= last, _LIMIT_S)
    return (trio.current_time() - began_s) / _TIMED_STEPS


def _check_sizes(owner: Node) -> None:
    """The stand-in must load the links as the real job does."""
    run = owner.run
    assert run is not None
    tensor_bytes = pushed_bytes(run, [1] * _HOSTS)[0] / pipeline_of(run).microbatches
    adapter_bytes = sum(gradient_bytes(run, stage) for stage in range(_HOSTS))
    ratios = _SCALE * tensor_bytes / _TENSOR_BYTES, _SCALE * adapter_bytes / _ADAPTER_BYTES
    assert all(abs(ratio - 1) <= _TOLERANCE for ratio in ratios), ratios


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]) if sys.argv[1:] else 0, sys.stderr.fileno())))

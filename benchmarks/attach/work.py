"""The task of `benchmarks.attach`: a small Llama that reads the standard library's source, byte by byte."""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

CONTEXT: Final = 64
SEQUENCES: Final = 4
"""Of each process in a step."""
_HELD_OUT: Final = 0.05
_EVALUATED: Final = 64


def llama(*, width: int, layers: int) -> Any:
    """Return a model with the same initial weights each time."""
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=256,
        hidden_size=width,
        intermediate_size=3 * width,
        num_hidden_layers=layers,
        num_attention_heads=4,
        num_key_value_heads=4,
        max_position_embeddings=CONTEXT,
    )
    return LlamaForCausalLM(config)


@cache
def text() -> Tensor:
    """Return bytes, (n,) int64."""
    files = sorted(Path(os.__file__).parent.glob("*.py"))
    return torch.frombuffer(bytearray(b"".join(f.read_bytes() for f in files)), dtype=torch.uint8)


def batch(place: int, step: int) -> Tensor:
    """Return what the process at this place reads in a step, (SEQUENCES, CONTEXT)."""
    generator = torch.Generator().manual_seed(place * 1_000_003 + step)
    last = int(len(text()) * (1 - _HELD_OUT)) - CONTEXT
    return _rows(torch.randint(last, (SEQUENCES,), generator=generator))


def _rows(starts: Tensor) -> Tensor:
    return torch.stack([text()[start : start + CONTEXT] for start in starts.tolist()]).long()


@torch.no_grad()
def held_out_loss(model: Any) -> float:
    """Return nats per byte on sequences that nobody trains on."""
    first = int(len(text()) * (1 - _HELD_OUT))
    rows = _rows(torch.linspace(first, len(text()) - CONTEXT - 1, _EVALUATED).long())
    return float(model(input_ids=rows, labels=rows).loss)


def optimizer_of(model: Any, rate: float, steps: int) -> tuple[torch.optim.Optimizer, Any]:
    """Return AdamW and its schedule: a short warm-up, then a cosine."""
    adamw = torch.optim.AdamW(model.parameters(), lr=rate, weight_decay=0.01)
    return adamw, torch.optim.lr_scheduler.OneCycleLR(
        adamw, max_lr=rate, total_steps=steps + 1, pct_start=0.1, cycle_momentum=False
    )


def train_step(model: Any, optimizer: torch.optim.Optimizer, rows: Tensor) -> None:
    optimizer.zero_grad()
    model(input_ids=rows, labels=rows).loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()


def alone(peers: int, rate: float, steps: int) -> float:
    """Return the loss of one process that takes the batches of all in each step."""
    model = llama(width=128, layers=5)
    adamw, schedule = optimizer_of(model, rate, steps)
    for step in range(steps):
        train_step(model, adamw, torch.cat([batch(place, step) for place in range(peers)]))
        schedule.step()
    return held_out_loss(model)


def together(
    invite: str, place: int, peers: int, rate: float, steps: int, local_steps: int
) -> float:
    """Return the loss of the model that all have in the end. Who has no invite begins the run and prints one.

    Args:
      rate: for the batches of all. Each sees its own only, so it takes the root of the share.
    """
    import murmura

    model = llama(width=128, layers=5)
    adamw, schedule = optimizer_of(model, rate / math.sqrt(peers), steps)
    strategy = murmura.DiLoCo(
        local_steps=local_steps,
        outer_rate=1.0,
        outer_momentum=0.0,
        early_share=1.0,
        peers_to_start=peers,
        gather_floor_s=30.0,
        gather_ceiling_s=120.0,
    )
    swarm = murmura.attach(
        adamw,
        invite,
        model=model,
        steps=steps,
        strategy=None if invite else strategy,
        listen=("/ip4/127.0.0.1/tcp/0",),
    )
    done = 0
    while not swarm.finished:
        train_step(model, adamw, batch(place, done))
        if done < steps:
            schedule.step()
        done += 1
    swarm.leave()
    return held_out_loss(model)


def overhead(steps: int) -> float:
    """Return the time of a step attached, with nobody else there, over that of one without murmura.

    Steps of both kinds take turns. It is the processor's time, all threads together, so that whatever else runs on the machine
    does not count; alone there is nothing to wait for.
    """
    import murmura

    spent = [0.0, 0.0]
    loops: list[tuple[Any, torch.optim.Optimizer]] = []
    for _ in spent:
        model = llama(width=384, layers=6)
        loops.append((model, optimizer_of(model, 1e-3, 10**6)[0]))
    plain_step: Callable[[int], None] = lambda kind: train_step(*loops[kind], batch(0, 0))  # noqa: E731
    for kind in (0, 1):
        plain_step(kind)
    with murmura.attach(loops[1][1], model=loops[1][0], listen=("/ip4/127.0.0.1/tcp/0",)):
        for _ in range(steps):
            for kind in (0, 1):
                before_s = time.process_time()
                plain_step(kind)
                spent[kind] += time.process_time() - before_s
    print(f"overhead: {spent[1]:.1f} s attached, {spent[0]:.1f} s not", file=sys.stderr)
    return spent[1] / spent[0]

"""One job, driven by `murmura train` and `murmura join` with their default settings."""

from __future__ import annotations

import json
import shutil
from collections import Counter, defaultdict
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import trio

from benchmarks.joining.cases import Friends, Job
from testkit.world.homes import HOME_UPLOAD_BYTES_S, connect_homes, home
from testkit.world.node import Node
from testkit.world.world import World, play

_LIMIT_S: Final = 20_000.0


@dataclass(frozen=True, slots=True)
class Outcome:
    saved_s: float
    """When the owner has the model."""
    loss: float
    """That model's, on the validation text."""
    samples: dict[str, int]
    catch_up_bytes: dict[str, float]
    """The most that each machine received in one stay, until it trained or the model was saved."""
    has_model: dict[str, bool]
    """Whether each friend had the result in the end."""


def run_trial(folder: Path, job: Job, friends: Friends | None, seed: int, log: Path) -> Outcome:
    """Raises AssertionError if the owner gets no model, or a node logs a traceback."""
    with log.open("wb") as file:
        return play(partial(_scenario, folder, job, friends), seed, log_to=file.fileno())


async def _scenario(folder: Path, job: Job, friends: Friends | None, world: World) -> Outcome:
    connect_homes(world, scale=job.scale)
    shutil.copy(folder / "text.txt", "text.txt")
    shutil.copytree(folder / job.model, "base")
    owner = world.node("owner")
    owner.verb = "train"
    owner.layer_s = job.layer_s
    upload = f"--upload {HOME_UPLOAD_BYTES_S * 8 / job.scale / 1e3:.0f}kbit" * (job.hosts > 1)
    owner.start(
        f"text.txt --model base {job.options} --context {job.context} --batch {job.batch} {upload} -o tuned"
        f" --tokens {job.steps * job.batch * job.context} --exit-when-done"
    )
    invite = await owner.invite()
    for number in range(1, job.hosts):
        _join(world.node(f"host{number}"), job, invite)
    samples = Counter[str]()
    received = defaultdict[str, float](float)
    before_stay = defaultdict[str, float](float)
    training: set[str] = set()

    def is_saved() -> bool:
        for name, node in world.nodes.items():
            total = world.internet.access[name].received_bytes
            trained = node.progress.samples_trained or 0
            if not node.is_running:
                before_stay[name] = total
                training.discard(name)
            elif trained:
                training.add(name)
            elif name not in training:
                received[name] = max(received[name], total - before_stay[name])
            samples[name] = max(samples[name], trained)
        return _has_model("tuned")

    async with trio.open_nursery() as nursery:
        if friends:
            for number in range(friends.count):
                nursery.start_soon(_visit, world, f"friend{number + 1}", job, friends, invite)
        await world.until(is_saved, _LIMIT_S)
        saved_s = trio.current_time()
        await world.until(lambda: not owner.is_running, _LIMIT_S)
        nursery.cancel_scope.cancel()
    others = [node for node in world.nodes.values() if node is not owner]
    await world.within(120, lambda: not any(node.is_running for node in others))
    assert not world.errors, world.errors
    has_model = {node.name: _has_model(f"{node.name}-model") for node in others}
    return Outcome(saved_s, _final_loss(owner), dict(samples), dict(received), has_model)


async def _visit(world: World, name: str, job: Job, friends: Friends, invite: str) -> None:
    async def reach(share: float) -> None:
        await world.until(lambda: world.node("owner").step >= share * job.steps, _LIMIT_S)

    await reach(friends.at)
    world.internet.access[name] = home(HOME_UPLOAD_BYTES_S / friends.narrower, job.scale)
    friend = world.node(name)
    _join(friend, job, invite, friends.slower)
    if friends.away:
        leaves, returns = friends.away
        await reach(leaves)
        await friend.stop()
        await reach(returns)
        friend.start()


def _join(node: Node, job: Job, invite: str, slower: int = 1) -> None:
    node.verb = "join"
    node.layer_s = job.layer_s * slower
    node.start(f"--join {invite} --model base -o {node.name}-model --yes --exit-when-done")


def _has_model(path: str) -> bool:
    return any(Path(path).glob("*.safetensors"))


def _final_loss(owner: Node) -> float:
    (metrics,) = owner.state_dir.glob("runs/*/metrics.jsonl")
    records = map(json.loads, metrics.read_text().splitlines())
    return float([record for record in records if record["kind"] == "validation"][-1]["loss"])

"""The demo's fault injection, triggered by observed node state rather than by time."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final

from murmura.node.commands.demo.scenarios.pipeline.cluster import PipelineCluster, PipelineSnapshot
from murmura.node.commands.demo.story import join_late
from murmura.node.commands.demo.watching import Watch
from murmura.protocols.shown import size_text

CLOSELY_S: Final = 0.02
"""The poll interval for catching brief states. A microbatch takes about 0.1 s."""


@dataclass(frozen=True, slots=True)
class Killed:
    """A killed node, the work that it held, and the swarm's recovery time."""

    name: str
    peer_id: str
    step: int
    """The step that was in progress."""
    held: str
    """What was lost with it."""
    recovery_s: float
    """From the kill until every surviving member was seen to have committed the step in progress."""


def kill_leader_with_work(watch: Watch[PipelineCluster], *, microbatches: int) -> Killed:
    """SIGKILL the leader mid-step, while it holds gradients that exist nowhere else.

    This shows that it is no coordinator: it also started the run, and is the address in every invite.
    Its stage must still lack two microbatches, so that the step cannot finish before the signal
    arrives. The journal shows afterwards whether it did (`accounts.counted_by`).
    """

    def victim(cluster: PipelineCluster) -> PipelineSnapshot | None:
        open_step = cluster.step + 1
        return next(
            (
                snapshot
                for snapshot in cluster.hosting
                if snapshot.leading
                and snapshot.counting_step == open_step
                and snapshot.counted_in_step
                and _counted_at(cluster, snapshot.stage, open_step) <= microbatches - 2
                and _has_replica(cluster, snapshot)
            ),
            None,
        )

    cluster = watch.until(
        victim, what="the leader to have work that would be lost with it", every_s=CLOSELY_S
    )
    found = victim(cluster)
    assert found is not None
    return _kill(watch, found, cluster.step + 1, f"{found.counted_in_step} microbatches counted")


def kill_trainer(watch: Watch[PipelineCluster], name: str) -> Killed:
    """SIGKILL a trainer-only node while it has microbatches in flight."""
    cluster = watch.until(
        lambda cluster: cluster.find(name).in_flight and cluster.find(name).step == cluster.step,
        what=f"microbatches in flight at {name}",
        every_s=CLOSELY_S,
    )
    found = cluster.find(name)
    return _kill(watch, found, cluster.step + 1, f"{found.in_flight} microbatches in flight")


def _kill(watch: Watch[PipelineCluster], victim: PipelineSnapshot, step: int, held: str) -> Killed:
    began_s = time.monotonic()
    watch.kill(victim.name)
    # Use the step in progress now: if one was committed during the kill, the next must recover.
    in_progress = watch.look().step + 1
    watch.screen.say(f"SIGKILL: node {victim.name} ({_title(victim)}) in step {step}, with {held}")
    watch.until(
        lambda cluster: all((snapshot.step or 0) >= in_progress for snapshot in cluster.hosting),
        what=f"step {in_progress}, in progress when node {victim.name} was killed",
        every_s=CLOSELY_S,
    )
    recovery_s = time.monotonic() - began_s
    watch.screen.say(
        f"recovered: step {in_progress} is committed at all stages, {recovery_s:.1f} s after the kill"
    )
    return Killed(victim.name, victim.peer_id, step, held, recovery_s)


def join(watch: Watch[PipelineCluster], name: str) -> PipelineSnapshot:
    """Start a new node, and wait until it has fetched its stage's state and counted microbatches."""
    began_s = time.monotonic()
    cluster = join_late(
        watch,
        name,
        lambda cluster: cluster.find(name).fetched_bytes and cluster.find(name).counted,
        what="to fetch a stage and serve it",
    )
    joined = cluster.find(name)
    watch.screen.say(
        f"joined: node {name} fetched {size_text(joined.fetched_bytes)}, hosts stage {joined.stage} and counts "
        f"microbatches, {time.monotonic() - began_s:.1f} s after its start"
    )
    return joined


def _title(snapshot: PipelineSnapshot) -> str:
    role = snapshot.role or "hosts, trains"
    return f"leads, {role}" if snapshot.leading else role


def _counted_at(cluster: PipelineCluster, stage: int | None, step: int) -> int:
    """Return the microbatches counted at a stage, as the nodes report."""
    return sum(
        snapshot.counted_in_step
        for snapshot in cluster.hosting
        if snapshot.stage == stage and snapshot.counting_step == step
    )


def _has_replica(cluster: PipelineCluster, of: PipelineSnapshot) -> bool:
    return any(
        snapshot.stage == of.stage and snapshot.name != of.name and snapshot.state == "serving"
        for snapshot in cluster.hosting
    )

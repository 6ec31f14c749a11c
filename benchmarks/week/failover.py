"""Most machines die together and stay dead, as spot machines do. The run must continue on empty ones."""

from __future__ import annotations

from typing import Final

import trio

from benchmarks.week.checks.health import LOOK_S
from benchmarks.week.events.scene import Scene
from benchmarks.week.group import BASE_MODEL, Group
from testkit.world.node import Node

_FAILOVER_S: Final = 900.0
_START_S: Final = 120.0


async def play_failover(scene: Scene, *, may_force: bool, spares_founder: bool = False) -> None:
    """The only help is the command that a status names, given once."""
    group = scene.group
    await group.world.within(_START_S, lambda: all(node.step for node in group.members))
    if not (candidates := _possible_survivors(group, spares_founder)):
        return
    survivor = scene.pick(candidates)
    victims = [node for node in group.members if node is not survivor]
    group.findings.note("failovers", f"{survivor} survives [{group.world.describe()}]")
    reached = survivor.step
    if may_force:
        group.forcing.lost_hosts = {name for n in victims for name in (n.name, n.peer_id.short)}
    for node in victims:
        await node.kill()
        scene.observer.forget(node)
        group.remove(node)
    await trio.sleep(group.rng.choice((0.0, 5.0, 30.0)))
    # The manual asks for a second copy of a pipeline's base model.
    needs_base = group.founder in victims and group.run.kind.mode == "pipeline"
    for _ in victims:
        await group.add_member(f"--model {BASE_MODEL.absolute()}" if needs_base else "")
    deadline_s = trio.current_time() + _FAILOVER_S
    while not _has_continued(group, reached):
        if trio.current_time() > deadline_s:
            group.findings.fail("failed_failovers", group.world.describe())
        if may_force and not group.findings.counts["forced"]:
            await group.forcing.follow_advice(group.active(), None, has_lost_disk=True)
        await trio.sleep(LOOK_S)


def _possible_survivors(group: Group, spares_founder: bool) -> list[Node]:
    """Only the founder can admit guests and start a team's runs, and is sure to have the shards."""
    needs_founder = group.setup in ("guests", "team") or group.run.kind.data == "shards"
    candidates = [group.founder] if needs_founder or spares_founder else group.members
    return [node for node in candidates if node.step and not node.progress.finished]


def _has_continued(group: Group, reached: int) -> bool:
    """A step that was in flight may still end, so it takes a further one. A new member takes part."""
    advanced = [node for node in group.members if node.step > reached + 1 or node.progress.finished]
    return len(advanced) > 1 or any(node.has_ended_job for node in group.members)

"""A node's status is true, and a run advances whenever it could, or else says why not."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

import trio

from benchmarks.week.checks.holdings import SPLIT_MODES, live_versions, revision_of
from benchmarks.week.faulty_hosts import awaits_faulty_host
from benchmarks.week.group import MEMBERS_MIN, Group
from murmura.node.daemon.monitoring.status import unhealthy_reasons
from murmura.node.daemon.participation.participation import Participation
from murmura.protocols.collective.adaptive.planning import AdaptivePlanning
from murmura.protocols.health import GRACE_S, LOADING_S
from murmura.swarm.hosting.progress import chunks_done
from testkit.world.inputs import SHARDS
from testkit.world.node import Node
from testkit.world.processes import CRASHED

LOOK_S: Final = 5.0


@dataclass(slots=True)
class _Seen:
    work: object
    active_s: float
    trained_s: float = -GRACE_S


class Health:
    def __init__(self, group: Group) -> None:
        self._group = group
        self._seen: dict[object, _Seen] = {}
        """By process."""
        self._chunks = chunks_done()

    def look(self) -> None:
        group = self._group
        self._seen = {
            n.daemon: self._seen[n.daemon] for n in group.active() if n.daemon in self._seen
        }
        for node in group.active():
            if node.participation and (untrue := self._untrue(node, node.participation)):
                group.findings.fail("false_health_reports", f"{node} {untrue}")
            if node.progress.role == "standby":
                group.findings.counts["seconds_on_standby"] += round(LOOK_S)
            if (planning := _planning(node)) and planning.assignment.unseated:
                group.findings.counts["seconds_of_seat_changes"] += round(LOOK_S)
        self._chunks = chunks_done()
        nodes = (node for member in group.members for node in member.with_further)
        crashes = (f"{node.daemon}" for node in nodes if node.exit_code == CRASHED)
        for crash in (*crashes, *group.world.errors):
            group.findings.fail("unfinished", f"a bug: {crash[-500:]}")

    def problems(self) -> Iterator[str]:
        for node in self._group.active():
            yield from (f"{node} still reports: {text}" for text in _reasons(node))

    def advancing(self) -> Callable[[], Iterator[str]]:
        """Return what is still wrong, if each side of a partition must train or explain itself."""
        group = self._group
        before = {node: _work(node) for node in group.active()}

        def faults() -> Iterator[str]:
            for node in group.active():
                side = group.reachable_from(node)
                progress = node.progress
                if progress.finished or any(_work(n) > before.get(n, (0, 0)) for n in side):
                    continue
                if self._could_train(node, side):
                    yield f"{node} could train, and waits for {progress.waiting_for}"
                elif not (progress.waiting_for or _reasons(node)):
                    yield f"{node} stands still, and gives no reason"
            before.update((node, min(work, _work(node))) for node, work in before.items())

        return faults

    def _could_train(self, node: Node, side: list[Node]) -> bool:
        group = self._group
        run = node.run
        if run is None or any(revision_of(each.run) != revision_of(run) for each in side):
            return False
        if group.waits_for_room(node) or any(map(awaits_faulty_host, side)):
            return False
        if run.mode in SPLIT_MODES:
            is_whole = side == group.active() == group.members and len(side) >= MEMBERS_MIN
            return is_whole and not (group.has_lost_disk or group.world.disks.full)
        if group.run.kind.data == "shards":
            drives = [each.files / group.run.name for each in side]
            has_all = all(any((drive / name).exists() for drive in drives) for name in SHARDS)
            if group.is_full(node) or not has_all:
                return False
        if not live_versions(node) or (run.mode == "routed" and group.is_full(node)):
            return False  # it may lack the data, or the room for its tokens
        seated = (each for each in side if not _is_in_reserve(each))
        return any(any(live_versions(each).values()) for each in seated)

    def _untrue(self, node: Node, participation: Participation) -> str:
        now_s = trio.current_time()
        progress = node.progress
        seen = self._seen.setdefault(node.daemon, _Seen(_work(node), now_s))
        if _work(node) != seen.work:
            seen.work = _work(node)
            seen.active_s = seen.trained_s = now_s
        if node.daemon:  # a step that has waited for peers is at work again before it ends
            seen.active_s = max(seen.active_s, node.daemon.trained_s)
        is_leaving = not participation.machine.lifecycle.takes_work
        is_loading = progress.step is None and chunks_done() != self._chunks
        if progress.resting or progress.step == progress.steps or is_leaving or is_loading:
            seen.active_s = now_s
        problem = participation.health.problem(now_s)
        patience_s = participation.health.patience_s if progress.in_run else LOADING_S + GRACE_S
        if problem and LOOK_S <= now_s - seen.trained_s < GRACE_S - 2 * LOOK_S and progress.step:
            return f"trains, and reports {problem!r}"
        if now_s - seen.active_s > patience_s + 2 * LOOK_S and not _reasons(node):
            return f"has done nothing for {now_s - seen.active_s:.0f} s, and is healthy"
        if progress.finished and node.step < (progress.steps or 0):
            return f"has finished at step {node.step} of {progress.steps}"
        if faults := participation.machine.guard.faults():
            return f"blames an honest member: {faults}"
        return ""


def _work(node: Node) -> tuple[int, int]:
    progress = node.progress
    return progress.step or 0, progress.samples_trained or 0


def _planning(node: Node) -> AdaptivePlanning | None:
    peer = node.mode._peer if node.mode and node.mode.name == "collective" else None
    planning = peer.core.planning if peer else None
    return planning if isinstance(planning, AdaptivePlanning) else None


def _is_in_reserve(node: Node) -> bool:
    planning = _planning(node)
    return planning is not None and planning.roster.in_reserve


def _reasons(node: Node) -> list[str]:
    return unhealthy_reasons(node.participation) if node.participation else []

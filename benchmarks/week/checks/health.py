"""A node's status is true, and a run advances whenever it could, or else says why not."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

import trio

from benchmarks.week.checks.holdings import planning_of
from benchmarks.week.checks.stalls import is_stall_excused
from benchmarks.week.group import Group
from murmura.node.daemon.monitoring.status import unhealthy_reasons
from murmura.node.daemon.participation.participation import Participation
from murmura.protocols.member.health import GRACE_S, LOADING_S
from testkit.world.node import Node
from testkit.world.processes import CRASHED

LOOK_S: Final = 5.0


@dataclass(slots=True)
class _Seen:
    work: object
    active_s: float
    trained_s: float = -GRACE_S
    chunks_done: int = 0


class Health:
    def __init__(self, group: Group) -> None:
        self._group = group
        self._seen: dict[object, _Seen] = {}
        """By process."""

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
            if (planning := planning_of(node)) and planning.assignment.unseated:
                group.findings.counts["seconds_of_seat_changes"] += round(LOOK_S)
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
                if not is_stall_excused(group, node):
                    yield f"{node} could train, and waits for {progress.waiting_for}"
                elif not (progress.waiting_for or _stall_reasons(node)):
                    yield f"{node} stands still, and gives no reason"
            before.update((node, min(work, _work(node))) for node, work in before.items())

        return faults

    def _untrue(self, node: Node, participation: Participation) -> str:
        now_s = trio.current_time()
        progress = node.progress
        seen = self._seen.setdefault(node.daemon, _Seen(_work(node), now_s))
        if _work(node) != seen.work:
            seen.work = _work(node)
            seen.active_s = seen.trained_s = now_s
        if node.daemon:  # a step that has waited for peers is at work again before it ends
            # A mixture's step ends with a pass that measures its gain. Elsewhere, that may be a chat.
            is_mixture = node.run is not None and node.run.mode == "moe"
            worked_s = node.daemon.computed_s if is_mixture else node.daemon.trained_s
            seen.active_s = max(seen.active_s, worked_s)
        is_leaving = not participation.machine.lifecycle.takes_work
        chunks_done = node.daemon.chunks_done if node.daemon else 0
        is_loading = progress.step is None and chunks_done != seen.chunks_done
        seen.chunks_done = chunks_done
        if progress.resting or progress.step == progress.steps or is_leaving or is_loading:
            seen.active_s = now_s
        problem = participation.health.problem(now_s)
        patience_s = participation.health.patience_s if progress.in_run else LOADING_S + GRACE_S
        if problem and LOOK_S <= now_s - seen.trained_s < GRACE_S - 2 * LOOK_S and progress.step:
            return f"trains, and reports {problem!r}"
        if now_s - seen.active_s > patience_s + 2 * LOOK_S and not _stall_reasons(node):
            return f"has done nothing for {now_s - seen.active_s:.0f} s, and is healthy"
        if progress.finished and node.step < (progress.steps or 0):
            return f"has finished at step {node.step} of {progress.steps}"
        if faults := participation.machine.guard.faults():
            return f"blames an honest member: {faults}"
        return ""


def _work(node: Node) -> tuple[int, int]:
    progress = node.progress
    return progress.step or 0, progress.samples_trained or 0


def _stall_reasons(node: Node) -> list[str]:
    """A wrong clock makes a node unhealthy, but is no reason to stand still."""
    clock = node.participation and node.participation.machine.skew.problem
    return [reason for reason in _reasons(node) if reason != clock]


def _reasons(node: Node) -> list[str]:
    return unhealthy_reasons(node.participation) if node.participation else []

"""Operators give `murmura resume --force` only where a status asks for it, and once for each stall."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import trio

from benchmarks.week.findings import Findings
from murmura.protocols.founding import ADMISSION
from testkit.world.node import Node

_COMMAND: Final = "resume --force"
_PATIENCE_S: Final = 40.0
"""Members that are starting may ask for each other this long."""
_DISPUTE_S: Final = 120.0
"""An accusation that no member has confirmed by then is dismissed, since the host is repaired."""
_EFFECT_S: Final = 300.0
_HOLDERS: Final = re.compile(r"last held by ([^;]+)")


def asks_for_force(node: Node) -> bool:
    progress = node.progress
    return any(_COMMAND in text for text in (progress.waiting_for or "", *progress.problems))


def is_disputed(node: Node) -> bool:
    return "to decide an accusation" in (node.progress.waiting_for or "")


class Forcing:
    def __init__(self, findings: Findings) -> None:
        self.lost_hosts: set[str] = set()
        """The names and short IDs of a failover's victims, while its one command is unused.

        A model that routes around missing experts asks for that command only after its last step.
        """
        self._findings = findings
        self._step: int | None = None
        """The run's, during the present stall."""
        self._asked_s: float | None = None
        self._forced_s: float | None = None

    def reset(self) -> None:
        """Call when an event or progress may have changed what the run needs."""
        self._asked_s = self._forced_s = None

    async def follow_advice(
        self, members: Sequence[Node], faulty: Node | None, *, has_lost_disk: bool
    ) -> None:
        """Call regularly. Members that all have their disks must recover without the command."""
        now_s = trio.current_time()
        step = max((node.step for node in members), default=0)
        if step != self._step:
            self._step = step
            self.reset()
        judge = next((node for node in members if is_disputed(node) and node is not faulty), None)
        node = judge or (_addressee(members) if has_lost_disk else None)
        node = node or _addressee(list(filter(self.awaits_lost_host, members)))
        if node is None:
            self._asked_s = None
        elif self._asked_s is None:
            self._asked_s = now_s
        elif self._forced_s is None:
            if now_s >= self._asked_s + (_DISPUTE_S if judge else _PATIENCE_S):
                await self._force(node)
        elif now_s > self._forced_s + _EFFECT_S:
            text = f"after `{_COMMAND}`, {node} still waits for {node.progress.waiting_for}"
            self._findings.fail("failed_failovers", text)

    def awaits_lost_host(self, node: Node) -> bool:
        holders = _HOLDERS.search(node.progress.waiting_for or "")
        return holders is not None and not self.lost_hosts.isdisjoint(holders[1].split(", "))

    async def _force(self, node: Node) -> None:
        if self.awaits_lost_host(node):
            self.lost_hosts.clear()
        self._forced_s = trio.current_time()
        self._findings.note("forced", f"{node} waits for {node.progress.waiting_for}")
        await node.murmura(_COMMAND)


def _addressee(members: Sequence[Node]) -> Node | None:
    """The advice of a node that awaits admission is meant for a member that has finished."""
    asking = list(filter(asks_for_force, members))
    if admitted := [node for node in asking if ADMISSION not in (node.progress.waiting_for or "")]:
        return admitted[0]
    if asking and not any(node.progress.in_run for node in members):
        return next((node for node in members if node.progress.finished), None)
    return None

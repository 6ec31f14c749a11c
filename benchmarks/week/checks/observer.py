"""Applies the checks: some at all times, and some with a deadline once the events are over."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

import trio

from benchmarks.week.checks.blame import Blame
from benchmarks.week.checks.health import LOOK_S, Health
from benchmarks.week.checks.holdings import run_of
from benchmarks.week.checks.losses import Losses
from benchmarks.week.checks.quality import record_models
from benchmarks.week.checks.results import Results
from benchmarks.week.checks.routed import RoutedExperts
from benchmarks.week.findings import Failure
from benchmarks.week.group import Group
from testkit.world.node import Node

SETTLE_S: Final = 300.0
"""Members that have been connected for this long must have found the furthest state."""
STALL_S: Final = 900.0
"""Enough for the DHT to forget a killed member, and for a job to stop waiting for a slow one."""


class Observer:
    def __init__(self, group: Group) -> None:
        self._group = group
        self.health = Health(group)
        self.losses = Losses(group)
        self.results = Results(group)
        self.routed = RoutedExperts(group)
        self._blame = Blame(group)

    async def run(self) -> None:
        while True:
            await trio.sleep(LOOK_S)
            self.health.look()
            self.losses.look()
            self.routed.look()
            self._blame.look()
            self._group.note_full_disks()

    def forget(self, node: Node) -> None:
        """Call before an event deletes what a node has stored."""
        for check in (self.losses, self.results, self.routed):
            check.forget(node)

    async def check_settled(self) -> None:
        """Check what must come true although the faults last."""
        self._group.findings.note("settlements_checked")
        for node in self._group.members:
            await self.results.export(node)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._expect, "silent_losses", self.losses.catching_up(), SETTLE_S)
            nursery.start_soon(self._expect, "models_differing", self.routed.differences, SETTLE_S)
            nursery.start_soon(self._expect, "silent_stalls", self.health.advancing(), STALL_S)
            nursery.start_soon(self._expect, "unfinished", self.results.unended, STALL_S)
        self.results.check_jobs()

    async def check_end(self) -> None:
        """All members have finished with one model."""
        owner = self._group.owner
        await record_models(self._group, run_of(owner), self.results.exports.get(owner))
        await self._expect("silent_losses", self.results.unstored, SETTLE_S)
        await self._expect("silent_losses", self.routed.differences, SETTLE_S)
        await self._expect("false_health_reports", self.health.problems, SETTLE_S)
        await self._expect("false_health_reports", self.results.unfounded, SETTLE_S)
        await self._expect("unfinished", self.results.unended, STALL_S)
        self.results.check_jobs()
        self.health.look()
        self._blame.look()

    async def _expect(
        self, kind: Failure, faults: Callable[[], Iterator[str]], seconds: float
    ) -> None:
        deadline_s = trio.current_time() + seconds
        while found := list(faults()):
            if trio.current_time() > deadline_s:
                self._group.findings.fail(kind, found[0])
                return
            await trio.sleep(LOOK_S)

"""What an event acts on."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from benchmarks.week.checks.holdings import live_versions
from benchmarks.week.checks.observer import Observer
from benchmarks.week.group import Group
from testkit.world.node import Node
from testkit.world.processes import CRASHED


class InapplicableError(Exception):
    """An event finds nobody to whom it could happen."""


@dataclass(frozen=True, slots=True)
class Scene:
    group: Group
    observer: Observer

    def pick(self, nodes: Iterable[Node]) -> Node:
        if not (candidates := list(nodes)):
            raise InapplicableError
        return self.group.rng.choice(candidates)

    @contextmanager
    def operating(self, nodes: Iterable[Node]) -> Iterator[Node]:
        """Pick a member, whose operator does nothing else meanwhile. Accidents still happen."""
        busy = self.group.busy
        node = self.pick(each for each in nodes if each not in busy and not each.is_asleep)
        busy.add(node)
        try:
            yield node
        finally:
            busy.remove(node)

    async def command(self, node: Node, line: str, seconds: float = 150.0) -> bool:
        """Return whether a command succeeds. It may refuse, but not crash."""
        command = await node.murmura(line, seconds)
        findings = self.group.findings
        if command.code == CRASHED or "Usage:" in command.stderr:
            findings.fail("unfinished", f"`{line}` has crashed: {command}")
        findings.counts["commands_refused" if command.code else "commands_done"] += 1
        return command.code == 0

    async def stop(self, node: Node) -> None:
        run = node.run
        versions = live_versions(node)
        await node.stop()
        if run is not None:
            self.observer.losses.stopped(node, run, versions)

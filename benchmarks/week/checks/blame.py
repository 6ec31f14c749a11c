"""No honest member accuses or suspends another, however briefly."""

from __future__ import annotations

import re
from typing import Final

from benchmarks.week.faulty_hosts import faults_of
from benchmarks.week.findings import Failure
from benchmarks.week.group import Group
from testkit.world.node import Node

_SUSPENSION: Final = re.compile(r"(?:member suspended|refusing a member's models): peer=(\w+) (.*)")
"""Read from the log, because a suspension may end between two looks at the status."""


class Blame:
    def __init__(self, group: Group) -> None:
        self._group = group
        self._lines_read: dict[Node, int] = {}

    def look(self) -> None:
        group = self._group
        for node in group.world.nodes.values():
            if node is group.faulty:
                continue
            lines = node.log[self._lines_read.get(node, 0) :]
            self._lines_read[node] = len(node.log)
            for peer, reason in _SUSPENSION.findall("\n".join(lines)):
                self._judge("honest_suspended", peer, f"{node} suspends ({reason})")
            if node in group.online() and (faults := faults_of(node)):
                for peer in faults.blamed(node):
                    self._judge("honest_blamed", peer, f"{node} blames")

    def _judge(self, failure: Failure, peer: str, action: str) -> None:
        findings = self._group.findings
        for machine in self._group.members:
            if peer not in (str(node.peer_id) for node in machine.with_further):
                continue
            if machine is not self._group.faulty:
                findings.fail(failure, f"{action} {machine}")
            elif not findings.counts["faulty_hosts_named"]:
                findings.note("faulty_hosts_named", machine)

"""No honest member blames another for wrong results."""

from __future__ import annotations

from benchmarks.week.faulty_hosts import faults_of
from benchmarks.week.group import Group


def check_blame(group: Group) -> None:
    findings = group.findings
    nodes = {str(each.peer_id): node for node in group.members for each in node.with_further}
    for node in group.online():
        if node is group.faulty or not (faults := faults_of(node)):
            continue
        for blamed in filter(None, map(nodes.get, faults.blamed(node))):
            if blamed is not group.faulty:
                findings.fail("honest_blamed", f"{node} blames {blamed}")
            elif not findings.counts["faulty_hosts_named"]:
                findings.note("faulty_hosts_named", blamed)

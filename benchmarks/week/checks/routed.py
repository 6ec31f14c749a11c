"""In a routed run, every member has the experts that their authors want it to have."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.week.checks.holdings import folder_of, routed_experts
from benchmarks.week.exemptions import Exemption
from benchmarks.week.group import Group
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.swarm.routed.store import ExpertStore
from testkit.world.node import Node


class RoutedExperts:
    def __init__(self, group: Group) -> None:
        self.withdrawn: dict[PeerID, bool | None] = {}
        """Each author's last decision. None if its command has failed, or no disk may have it."""
        self.banned: set[PeerID] = set()
        """Those whom the owner has ever banned, which deletes their experts."""
        self._group = group
        self._restored: set[Node] = set()
        self._held: dict[Node, set[PeerID]] = {}
        self._editions: dict[str, int] = {}
        """The edition of the data for which each expert's hash was first published."""

    def forget(self, node: Node) -> None:
        """Its disk is replaced, which may have had the only copy of a decision."""
        self._held.pop(node, None)
        self._restored.add(node)
        cards = {
            member: {c for f in member.state_dir.glob("runs/*") for c in ExpertStore(f).cards()}
            for member in self._group.members
        }
        for card in cards.pop(node).difference(*cards.values()):
            self.withdrawn[card.author] = None

    def look(self) -> None:
        group = self._group
        for node, run in self._online().items():
            held = routed_experts(node, run, aside=True)
            if self._held.get(node, set()).difference(held, self.withdrawn, self.banned):
                group.findings.fail("silent_losses", f"{node} has deleted an expert")
            self._held[node] = set(held)
            own = held.get(node.peer_id)
            if own and node.progress.finished and not group.is_full(node):
                edition = group.editions.get(node, 0)
                if self._editions.setdefault(own.sha256, edition) != edition:
                    group.findings.fail("false_health_reports", f"{node} has a stale expert")

    def differences(self) -> Iterator[str]:
        """Compare the members that can reach each other and have room."""
        group = self._group
        online = {node: run for node, run in self._online().items() if not group.is_full(node)}
        experts = {node: routed_experts(node, run) for node, run in online.items()}
        for node, ours in experts.items():
            found = []
            for other in filter(online.__contains__, group.reachable_from(node)):
                if experts[other] != ours and not other.is_paused:
                    found.append(f"{node} and {other} have different experts")
                is_withdrawn = self.withdrawn.get(other.peer_id, False)
                if other.progress.finished and is_withdrawn == (other.peer_id in ours):
                    lacking = "withdrawal" if is_withdrawn else "expert"
                    found.append(f"{node} lacks the {lacking} of {other}")
            if found and not self._is_excused(node, online[node]):
                yield from found

    def _is_excused(self, node: Node, run: RunSpec) -> bool:
        is_alone = self._group.reachable_from(node) == [node]
        return self._group.findings.excuses(
            {
                Exemption.NO_BASE_MODEL: ExpertStore(folder_of(node, run)).byte_count() is None,
                Exemption.ALONE_AFTER_RESTORE: node in self._restored and is_alone,
            }
        )

    def _online(self) -> dict[Node, RunSpec]:
        return {n: n.run for n in self._group.online() if n.run and n.run.mode == "routed"}

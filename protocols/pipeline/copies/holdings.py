"""Who holds which copies and states, as one member sees it at one moment."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.copies.events import Situation
from murmura.protocols.pipeline.copies.messages import Copy, Inventory, Round
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.view import Member, leads_to


def newest_complete(copies: Iterable[Copy], stages: int) -> Round | None:
    """Return the newest round of which these copies have every stage."""
    found: dict[Round, set[int]] = {}
    for copy in copies:
        if copy.form != "best":
            found.setdefault(copy.round, set()).add(copy.stage)
    return max((key for key in found if found[key].issuperset(range(stages))), default=None)


@dataclass(frozen=True)
class Holdings:
    me: PeerID
    settings: LedgerSettings
    situation: Situation
    inventories: Mapping[PeerID, Inventory]
    """Those of the responsive members, including this one."""

    @cached_property
    def holders(self) -> dict[Copy, list[PeerID]]:
        """The usable copies. Any member could invent a round, so this one or the leader must know it."""
        situation = self.situation
        trusted = (self.inventories.get(peer, Inventory()) for peer in (self.me, situation.leader))
        rounds = {copy.round for inventory in trusted for copy in inventory.copies}
        if situation.state is not None:
            rounds.add(Round.of(situation.state))
        rounds = {key for key in rounds if leads_to(situation.record, key.term, key.step)}
        if situation.step_max is not None:
            rounds = {key for key in rounds if key.step <= situation.step_max}
        found: dict[Copy, list[PeerID]] = {}
        for peer, inventory in self.inventories.items():
            for copy in inventory.copies:
                if copy.round in rounds and copy.stage < self.settings.stages:
                    found.setdefault(copy, []).append(peer)
        return found

    @cached_property
    def own(self) -> list[Copy]:
        return [copy for copy, peers in self.holders.items() if self.me in peers]

    @cached_property
    def available(self) -> Round | None:
        """The newest round that is complete among all members."""
        return newest_complete(self.holders, self.settings.stages)

    @cached_property
    def complete(self) -> Round | None:
        """The newest round that is complete on this member's disk."""
        return newest_complete(self.own, self.settings.stages)

    @cached_property
    def complete_steps(self) -> set[int]:
        """The steps of all rounds that are complete on this member's disk."""
        held = {(copy.round.step, copy.stage) for copy in self.own if copy.form != "best"}
        counts = Counter(step for step, _ in held)
        return {step for step, count in counts.items() if count == self.settings.stages}

    @cached_property
    def resumable_steps(self) -> set[int]:
        """The complete steps to which the run could return at no risk.

        Every member must be staying, and have stored its stage both then and now. Otherwise its disk
        may be full, and it could not resume.
        """
        record = self.situation.record
        steps = set() if self.lost else set(self.complete_steps)
        for member in record.view.hosts:
            inventory = self.inventories.get(member.peer, Inventory())
            stored = {c.round.step for c in self.states(member.stage) if c in inventory.copies}
            if inventory.leaving or not inventory.synced or record.step not in stored:
                return set()
            steps &= stored
        return steps

    @cached_property
    def lost(self) -> list[int]:
        """The stages whose current state no responsive member hosts."""
        record = self.situation.record
        if record.step == self.settings.first_step:
            return []
        stages = range(self.settings.stages)
        return [s for s in stages if not any(map(self._may_be_synced, record.view.replicas(s)))]

    @cached_property
    def awaited(self) -> list[Inventory]:
        """The inventories for which this member waits. A spare delays only itself."""
        view = self.situation.record.view
        peers = {self.me, *(host.peer for host in view.hosts)}
        return [found for peer, found in self.inventories.items() if peer in peers]

    @cached_property
    def staying(self) -> list[PeerID]:
        """The members on other machines that can take a copy."""
        here = {self.me, *self.situation.siblings}
        return [p for p, found in self.inventories.items() if not (p in here or found.leaving)]

    @cached_property
    def leaving_weights(self) -> list[int]:
        """The stages whose pretrained weights would leave for good with their last holders."""
        inventories = self.inventories.values()
        kept = {stage for found in inventories if not found.leaving for stage in found.weights}
        members = self.situation.record.members
        leaving = {m.stage for m in members if self.inventories.get(m.peer, Inventory()).for_good}
        leaving.update(stage for found in inventories if found.for_good for stage in found.weights)
        return sorted(leaving.intersection(range(self.settings.stages)) - kept)

    def hosts(self, stage: int) -> list[PeerID]:
        return [member.peer for member in self.situation.record.view.replicas(stage)]

    def beside_hosts(self, stage: int) -> set[PeerID]:
        """Return the members that are known to be on the machines of a stage's hosts."""
        hosts = set(self.hosts(stage))
        siblings = self.situation.siblings
        return hosts | siblings if hosts & siblings else hosts

    def states(self, stage: int, step: int | None = None) -> list[Copy]:
        """Return the copies from which a stage can resume, oldest first and compact before exact."""
        found = (c for c in self.holders if c.stage == stage and c.form != "best")
        return sorted(copy for copy in found if step in (None, copy.round.step))

    def current(self, stage: int) -> list[Copy]:
        """Return the exact copies of a stage at the run's step."""
        return [c for c in self.states(stage, self.situation.record.step) if c.form == "exact"]

    def best(self, stage: int) -> list[Copy]:
        """Return the newest copy of a stage of the best model, if there is one."""
        return sorted(c for c in self.holders if (c.stage, c.form) == (stage, "best"))[-1:]

    def has_final(self, inventory: Inventory) -> bool:
        """Return whether a member has every stage exactly at the run's step, and the best model."""
        held = set(inventory.copies)
        return all(
            held.intersection(self.current(stage)) and held.issuperset(self.best(stage))
            for stage in range(self.settings.stages)
        )

    def is_superseded(self, copy: Copy, holder: PeerID) -> bool:
        """Return whether a member has deleted a copy in favor of a newer round."""
        is_older = self.available is not None and copy.round < self.available
        return is_older and holder not in self.holders.get(copy, ())

    def _may_be_synced(self, member: Member) -> bool:
        if member.peer in self.situation.silent:
            return False
        inventory = self.inventories.get(member.peer)
        return inventory is None or (inventory.synced and inventory.built == member.stage)

"""Pipelines with one host per stage, whose hosts are lost for good and replaced.

It adds the `Copies` core to the nodes of `tests.sim.restart`, which run the restart cores on a model
of the ledger. A copy has no bytes: a download takes time, and fails if its source is unreachable.
"""

from __future__ import annotations

import dataclasses
import math
import random

from murmura.protocols.core import Received
from murmura.protocols.pipeline.copies.core import Copies
from murmura.protocols.pipeline.copies.events import (
    Capture,
    Captured,
    Delete,
    Download,
    Downloaded,
    HandoverWanted,
    Observed,
    Situation,
)
from murmura.protocols.pipeline.copies.holdings import newest_complete
from murmura.protocols.pipeline.copies.messages import Copy, Inventory, Round
from murmura.protocols.pipeline.recovery.restart_events import Begin
from murmura.protocols.pipeline.recovery.restart_messages import Offer
from tests.sim.restart.disk import SimDisk, root_of
from tests.sim.restart.faults import RestartFaults
from tests.sim.restart.peer import RestartPeer
from tests.sim.restart.world import RestartWorld

STEP_S = 0.5
"""The pace of the ledger's model."""


class CopyDisk(SimDisk):
    def __init__(self, peer):
        super().__init__()
        self.copies = set()
        self.goes_back = False
        self._peer = peer

    @property
    def copied_step(self):
        complete = newest_complete(self.copies, self._peer.world.stages)
        return complete and complete.step

    def found(self, me):
        """Like `swarm.pipeline.resuming`."""
        if (disk := super().found(me)) is None:
            return None
        stage = self._peer.stage
        offers = [
            Offer(stage, copy.round.step, copy.round.term, copy.round.lineage, copy.root)
            for copy in sorted(self.copies, reverse=True)
            if copy.stage == stage
        ]
        disk = dataclasses.replace(disk, claims=(*offers, *disk.claims))
        return disk.with_copies(self.copied_step, stage, 0, goes_back=self.goes_back)


class CopyPeer(RestartPeer):
    def __init__(self, world, peer_id):
        super().__init__(world, peer_id)
        self.disk = CopyDisk(self)
        self.copies = None

    def boot(self, saved):
        disk = self.disk
        self.copies = None
        super().boot(saved)
        self.disk = disk

    def go_back(self):
        self.disk.goes_back = True
        super().go_back()
        self.disk.goes_back = False

    def leave_in_order(self):
        self.rests = True
        self._feed(self.copies, HandoverWanted(self.now_s, math.inf))

    def let_go(self):
        self.gone()

    def look_for_others(self):
        """The world calls this after each decision."""
        super().look_for_others()
        world = self.world
        if (record := self.running) is None:
            return
        there = [peer.peer_id for peer in world.members_in(record)]
        situation = Situation(
            record=record,
            leader=record.lead if record.lead in there else min(there, default=self.peer_id),
            built=self.stage,
            synced=self.holds == world.state_in(record),
            state=world.steps.get(self.holds),
            state_bytes=world.state_bytes,
            weights=tuple(range(world.stages)),
            leaving=self.draining,
            step_s=STEP_S,
        )
        if self.copies is None or self.copies.holdings.situation.record.epoch != record.epoch:
            self.copies = Copies(
                self.peer_id, world.settings, situation, self.disk.copies, self.rng
            )
        self._feed(self.copies, Observed(self.now_s, situation))
        if self.copies.must_return and world.goes_on_at(self):
            world.returned_s.append(world.clock.now_s)
            for peer in world.members_in(record):
                peer.later(0.0, peer.go_back)

    def take(self, source, message):
        if not isinstance(message, Inventory):
            super().take(source, message)
        elif self.copies is not None:
            self._feed(self.copies, Received(self.now_s, source, message))

    def do(self, effect):
        match effect:
            case Capture():
                self.later(self.rng.random(), self._captured, self.copies, effect)
            case Download():
                seconds = self.world.download_s * self.rng.uniform(0.5, 1.0)
                self.later(seconds, self._downloaded, self.copies, effect)
            case Delete(copy):
                self.disk.copies.remove(copy)
            case Begin(record, _) if record.step == 0:
                super().do(effect)
                self.holds = b""
            case _:
                super().do(effect)

    def _feed(self, core, event, stored=()):
        if core is self.copies:
            self.disk.copies.update(stored)
            self.perform(core.handle(event))

    def _captured(self, core, capture):
        record = capture.record
        copies = tuple(
            Copy(Round.of(record), self.stage, form, root_of(record, self.stage, form), 1)
            for form in ("exact", "compact")[: 1 + capture.compact]
        )
        self._feed(core, Captured(self.now_s, copies), copies)

    def _downloaded(self, core, download):
        source = self.world.peers[download.peer]
        ok = source.up and download.copy in source.disk.copies
        self._feed(core, Downloaded(self.now_s, download, ok), [download.copy] * ok)


class CopyWorld(RestartWorld):
    def __init__(self, seed, checkers):
        rng = random.Random(f"options/{seed}")
        drawn = RestartFaults.draw(seed)
        weather = ("loss", "repeat", "reordering", "clock_skew")
        super().__init__(
            seed,
            RestartFaults(**{name: getattr(drawn, name) for name in weather}),
            stages=rng.choice((2, 3, 3, 4)),
            replicas=1,
            every=rng.choice((3, 1000)),
            scale=1.0,
            delay_s=rng.choice((0.01, 0.15)),
            detailed=False,
            checkers=checkers,
        )
        self.settings = dataclasses.replace(self.settings, copies=True)
        self.download_s = rng.choice((0.5, 10.0, 40.0))
        self.state_bytes = rng.choice((10**3, 10**9))
        self.returned_s = []
        """When a leader has decided to return to a copy."""

    def make_peer(self, peer_id, index):
        return CopyPeer(self, peer_id)

    def members_in(self, record):
        return self._there(self.heads[record.epoch])

    def state_in(self, record):
        return self._state_after(record)

    def _load(self, head, there):
        super()._load(head, there)
        wanted = self._state_after(head)
        for peer in there:
            exact = (c for c in peer.disk.copies if (c.stage, c.form) == (peer.stage, "exact"))
            if any(copy.round.lineage == wanted for copy in exact):
                peer.holds = wanted

    def _may_go(self, head, leaving, kept):
        return {m.peer for m in leaving if self.peers[m.peer].copies.is_handed_over}

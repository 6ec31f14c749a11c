"""One member's part in keeping copies: what to write, download and delete.

Rules:
  - All stages copy the same steps: those that the leader announces (`rounds`), the last one, and any
    step at which a host leaves.
  - Every member downloads every stage. It keeps a complete round until it has a newer one, so one disk
    is enough to export or to resume.
  - A round is sent in exact form if that is cheap, and otherwise in compact form. The last step is
    exact, and so is a handover that has the time.
  - Rounds that an audit needs, or that have passed one, are kept beside the newest.
  - Uploads are paced while the run can train, and spares take turns, so that their number does not
    slow the hosts' rounds. At its end, hosts download before spares do.

Invariant: a member never deletes its newest complete round of the run's history. Stages of
different steps do not form a model, so keeping only the newest copy of each stage could leave
nothing to resume from. `_delete` instead spares `Holdings.complete`, which depends on this disk and
not on what others claim to hold. A copy counts only once the shell has stored it, so the old round
stays until the last stage of a newer one is there. The exceptions are a damaged copy, and a round
that a rollback has removed from the history, or that contains a faulty host's work.
"""

from __future__ import annotations

import dataclasses
import math
import random
from collections.abc import Iterable, Iterator
from typing import Final, assert_never

from murmura.protocols.core import Received, Send, Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.copies.departure import Departure
from murmura.protocols.pipeline.copies.events import (
    Capture,
    Captured,
    CopyWanted,
    Damaged,
    Delete,
    Download,
    Downloaded,
    Effect,
    Event,
    HandoverWanted,
    Observed,
    Situation,
)
from murmura.protocols.pipeline.copies.holdings import Holdings, newest_complete
from murmura.protocols.pipeline.copies.messages import (
    COPIES_MAX,
    SECONDS_MAX,
    Copy,
    Inventory,
    Round,
)
from murmura.protocols.pipeline.copies.pacing import LINK_SHARE
from murmura.protocols.pipeline.copies.rounds import Rounds
from murmura.protocols.pipeline.copies.waiting import Waiting
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.members.backoff import Backoff
from murmura.protocols.pipeline.view import leads_to

EXACT_ROUND_S: Final = 120.0
"""A round that takes longer than this in exact form is sent in compact form."""
_REPEAT_S: Final = 5.0
_SILENT_S: Final = 60.0
_RETRY_S: Final = 2.0
_FINAL_S: Final = 15.0
"""A finished run waits this long for a final copy that no member is working on."""
_FINAL_S_MAX: Final = 3600.0
_INCOMPLETE_KEPT: Final = 2
_BEST_KEPT: Final = 2
"""The newest best model may be incomplete."""


class Copies:
    """It lasts for one term.

    Args:
      held: The copies on this node's disk.
    """

    def __init__(
        self,
        me: PeerID,
        settings: LedgerSettings,
        situation: Situation,
        held: Iterable[Copy],
        rng: random.Random,
    ) -> None:
        self.waiting = Waiting()
        self.departure = Departure()
        self.forced = False
        """The operator has ended the wait for missing hosts."""
        self.handover: Copy | None = None
        self.is_finishing = True
        """The final model may still reach further members."""
        self._me = me
        self._settings = settings
        self._situation = situation
        self._held = set(held)
        self._rng = rng
        self._rounds = Rounds(rng)
        self._heard: dict[PeerID, tuple[float, Inventory]] = {}
        self._told: dict[PeerID, tuple[float, Inventory]] = {}
        self._downloads: dict[PeerID, Copy] = {}
        self._failures = Backoff(_RETRY_S)
        self._capturing: Capture | None = None
        self._captured: Capture | None = None
        self._hands_over_exactly: bool | None = None
        self._for_good = False
        self._finished_s = math.inf
        self._busy_s = -math.inf
        self.holdings = self._holdings()

    @property
    def is_paced(self) -> bool:
        """Whether activations need the link."""
        holdings = self.holdings
        hands_over = any(
            found.handover or found.for_good for found in holdings.inventories.values()
        )
        is_undoing = self._situation.step_max is not None
        return not (holdings.lost or is_undoing or hands_over or self._is_finished)

    @property
    def audits_step(self) -> bool:
        """Whether this member, as the leader, should have the step in progress audited."""
        return self._rounds.wants_audit

    @property
    def is_capturing(self) -> bool:
        return self._capturing is not None

    def is_fetching(self, step: int) -> bool:
        """Return whether this member is writing a copy, or downloading one of this step or before."""
        return self.is_capturing or any(c.round.step <= step for c in self._downloads.values())

    @property
    def must_return(self) -> bool:
        """Whether this member, as the leader, should roll the run back now."""
        return self._situation.leader == self._me and self.waiting.is_over

    @property
    def wait_s(self) -> float | None:
        """The remaining wait for missing hosts, by the leader's clock if it is known."""
        leader = self.holdings.inventories.get(self._situation.leader, Inventory())
        if self.waiting.remaining_s is None or leader.wait_s is None:
            return self.waiting.remaining_s
        return leader.wait_s

    @property
    def can_hand_over(self) -> bool:
        """False for a replica that has joined since the last step: no record shows it as a host."""
        stage = self._situation.built
        step = self._situation.record.step
        return stage is not None and (self._can_sign or bool(self.holdings.states(stage, step)))

    @property
    def recipients(self) -> list[PeerID]:
        """The staying members that have stored this member's handover."""
        holders = self.holdings.holders.get(self.handover, ()) if self.handover else ()
        return [peer for peer in self.holdings.staying if peer in holders]

    @property
    def needs_weights(self) -> bool:
        """Whether this member's handover waits for another to download its pretrained weights."""
        return bool(self.departure.weights)

    @property
    def weights_to_fetch(self) -> list[int]:
        """The stages whose pretrained weights this member should download. One member is enough."""
        return self.departure.weights_to_fetch

    @property
    def is_handed_over(self) -> bool:
        """Whether a member has the handover, and none is still downloading it or the best model."""
        if self.handover is None or not self.recipients or self.needs_weights:
            return False
        owed = {self.handover, *self.holdings.best(self.handover.stage)}
        inventories = (self.holdings.inventories[peer] for peer in self.holdings.staying)
        return all(owed.issubset(found.copies) or not found.busy for found in inventories)

    def handle(self, event: Event) -> list[Effect]:
        """Handle one event, and return its effects in order."""
        effects: list[Effect] = []
        match event:
            case Tick():
                pass
            case Observed():
                self._situation = event.situation
            case Received():
                if event.peer not in self._heard:  # it may not have been listening before
                    self._told.pop(event.peer, None)
                self._heard[event.peer] = event.now_s, event.message
            case Captured():
                self._captured = self._capturing if event.copies else None
                self._capturing = None
                self._stored(event.now_s, self._me, event.copies)
            case Downloaded(now_s, download, ok):
                del self._downloads[download.peer]
                if ok or not self.holdings.is_superseded(download.copy, download.peer):
                    self._stored(now_s, download.peer, (download.copy,) if ok else ())
            case Damaged():
                self._held.discard(event.copy)
                self._captured = None
                effects.append(Delete(event.copy))
            case CopyWanted():
                self._rounds.name(event.now_s, self._situation.record.step)
            case HandoverWanted():
                self._for_good = math.isinf(event.seconds)
                capacity = event.seconds * self._situation.link_bytes_per_s
                self._hands_over_exactly = 2 * self._situation.state_bytes <= capacity
            case _:
                assert_never(event)
        return effects + self._review(event.now_s)

    def _stored(self, now_s: float, source: PeerID, copies: tuple[Copy, ...]) -> None:
        self._held.update(copies)
        if not copies:
            self._failures.let_in(now_s, source)

    def _review(self, now_s: float) -> list[Effect]:
        others = {*self._situation.record.view} - self._situation.silent - {self._me}
        if self._situation.audits is not None:
            others -= self._situation.audits.suspended
        self._heard = {
            p: heard
            for p, heard in self._heard.items()
            if p in others and now_s < heard[0] + _SILENT_S
        }
        self._told = {peer: told for peer, told in self._told.items() if peer in others}
        self.holdings = self._holdings()
        effects = [*self._delete(), *self._capture(now_s), *self._download(now_s)]
        self.handover = self._handover()
        self.holdings = self._holdings()
        self._rounds.look(now_s, self.holdings)
        self.waiting.look(now_s, self.holdings)
        self.departure.look(now_s, self.holdings)
        self._note_finishing(now_s)
        return [*effects, *self._tell(now_s, sorted(others))]

    # --- inventories ---

    def _holdings(self) -> Holdings:
        inventories = {peer: inventory for peer, (_, inventory) in self._heard.items()}
        inventories[self._me] = self._inventory()
        return Holdings(self._me, self._settings, self._situation, inventories)

    def _inventory(self) -> Inventory:
        return Inventory(
            copies=tuple(sorted(self._held)[-COPIES_MAX:]),
            built=self._situation.built,
            synced=self._situation.synced,
            busy=bool(self._downloads or self._capturing or self._situation.fetches_weights),
            leaving=self._situation.leaving or self._situation.departing,
            handover=self.handover,
            for_good=self._for_good or self._situation.departing,
            weights=self._situation.weights,
            forced=self.forced,
            next_step=self._rounds.next_step,
        )

    def _tell(self, now_s: float, peers: list[PeerID]) -> Iterator[Effect]:
        inventory = self._inventory()
        wait_s = self.waiting.remaining_s and min(self.waiting.remaining_s, SECONDS_MAX)
        for peer in peers:
            told_s, told = self._told.get(peer, (-math.inf, None))
            if told != inventory or now_s >= told_s + _REPEAT_S:
                self._told[peer] = now_s, inventory
                yield Send(peer, dataclasses.replace(inventory, wait_s=wait_s))

    # --- this member's stage ---

    @property
    def _can_sign(self) -> bool:
        state = self._situation.state
        if state is None or not leads_to(self._situation.record, state.epoch, state.step):
            return False
        if self._situation.step_max is not None and state.step > self._situation.step_max:
            return False
        member = state.view.find(self._me)
        return member is not None and member.stage == self._situation.built

    def _capture(self, now_s: float) -> Iterator[Effect]:
        if self._capturing or not self._can_sign or not self._failures.may_come(now_s, self._me):
            return
        if (capture := self._due_capture()) is not None and capture != self._captured:
            self._capturing = capture
            yield capture

    def _due_capture(self) -> Capture | None:
        situation = self._situation
        state = situation.state
        assert state is not None
        if state.step == self._settings.steps:
            return Capture(record=state, compact=False, best=True)
        if self._hands_over_exactly is not None:
            return Capture(record=state, compact=not self._hands_over_exactly, best=True)
        begun = [copy for copy in self.holdings.holders if copy.round == Round.of(state)]
        if any(copy in self._held and copy.stage == situation.built for copy in begun):
            return None
        if not begun and state.step not in (self._rounds.next_step, self._rounds.audited_step):
            return None
        sent_bytes = situation.state_bytes * (self._settings.stages - 1)
        is_cheap = sent_bytes <= EXACT_ROUND_S * LINK_SHARE * situation.link_bytes_per_s
        return Capture(record=state, compact=not is_cheap, best=is_cheap)

    def _handover(self) -> Copy | None:
        stage = self._situation.built
        if self._hands_over_exactly is None or stage is None or self._capturing:
            return None
        states = self.holdings.states(stage, self._situation.record.step)
        own = [copy for copy in states if copy in self._held]
        return own[-1 if self._hands_over_exactly else 0] if own else None

    # --- the other stages ---

    def _download(self, now_s: float) -> Iterator[Effect]:
        """Start at most one download per stage and per source."""
        if self._hands_over_exactly is not None and not self._is_finished:
            return
        if self.yields_to_hosts(now_s, self._me) or self._awaits_turn:
            return
        holdings = self.holdings
        for choices in self._wanted():
            stages = {copy.stage for copy in self._downloads.values()}
            if not choices or choices[0].stage in stages or self._held.intersection(choices):
                continue
            offers = [
                Download(peer, copy)
                for copy in choices
                for peer in holdings.holders[copy]
                if peer not in (self._me, *self._downloads) and self._failures.may_come(now_s, peer)
            ]
            if offers:
                self._rng.shuffle(offers)
                hosts = holdings.hosts(choices[0].stage)
                download = min(offers, key=lambda o: (o.copy.form == "exact", o.peer not in hosts))
                self._downloads[download.peer] = download.copy
                yield download

    @property
    def _awaits_turn(self) -> bool:
        """Whether another spare is downloading, or comes first. Each round has its own order."""
        holdings = self.holdings
        newest = holdings.available
        if newest is None or not (self.is_paced and self._is_spare(self._me)):
            return False
        members = set(self._situation.record.view) - self._situation.silent
        spares = sorted(filter(self._is_spare, members))
        random.Random(newest.step).shuffle(spares)
        # One that has just joined may be downloading before its first inventory arrives.
        found = [holdings.inventories.get(peer, Inventory(busy=True)) for peer in spares]
        own = found.pop(place := spares.index(self._me))
        stages = self._settings.stages
        if any(newest_complete(earlier.copies, stages) != newest for earlier in found[:place]):
            return True
        return not own.busy and any(other.busy for other in found)

    def _is_spare(self, peer: PeerID) -> bool:
        member = self._situation.record.view.find(peer)
        return member is not None and member.is_spare

    def _wanted(self) -> Iterator[list[Copy]]:
        """Yield groups of copies of which this member needs one each, the most urgent first."""
        holdings = self.holdings
        stages = sorted(range(self._settings.stages), key=lambda s: s != self._situation.built)
        if self._capturing:
            stages.pop(0)
        for inventory in holdings.inventories.values():
            if inventory.handover is not None and inventory.handover in holdings.holders:
                yield [inventory.handover]
        for step in sorted(self._situation.pinned, reverse=True):
            yield from (holdings.states(stage, step) for stage in stages)
        for stage in stages:
            if stage in holdings.lost or self._is_finished:
                yield holdings.current(stage)
            if holdings.available is not None:
                yield holdings.states(stage, holdings.available.step)
        yield from map(holdings.best, stages)

    def _delete(self) -> Iterator[Effect]:
        holdings = self.holdings
        rounds = sorted({copy.round for copy in holdings.own if copy.form != "best"})
        newer = [key for key in rounds if holdings.complete is None or key > holdings.complete]
        kept = {holdings.complete, holdings.available, *newer[-_INCOMPLETE_KEPT:]}
        kept.update(key for key in rounds if key.step in self._situation.pinned)
        for copy in sorted(self._held):
            alike = sorted(c for c in holdings.own if (c.stage, c.form) == (copy.stage, copy.form))
            if not (copy in alike[-_BEST_KEPT:] if copy.form == "best" else copy.round in kept):
                self._held.remove(copy)
                yield Delete(copy)

    # --- the end of the run ---

    @property
    def _is_finished(self) -> bool:
        return self._situation.record.step >= self._settings.steps

    def yields_to_hosts(self, now_s: float, reader: PeerID) -> bool:
        """Tell whether a member is a spare whose downloads would delay the hosts' final copies."""
        if not (self._is_finished and self._is_spare(reader)):
            return False
        view = self._situation.record.view
        hosts = (self.holdings.inventories.get(host.peer, Inventory()) for host in view.hosts)
        is_spreading = any(found.busy and not self.holdings.has_final(found) for found in hosts)
        return is_spreading and now_s < self._finished_s + _FINAL_S_MAX

    def _note_finishing(self, now_s: float) -> None:
        if not self._is_finished:
            return
        inventories = self.holdings.awaited
        self._finished_s = min(self._finished_s, now_s)
        if any(found.busy for found in inventories) and now_s < self._finished_s + _FINAL_S_MAX:
            self._busy_s = now_s
            return
        has_spread = all(map(self.holdings.has_final, inventories))
        if has_spread or now_s >= max(self._finished_s, self._busy_s) + _FINAL_S:
            self.is_finishing = False

"""The invariants of a routed week, checked against the members' disks and what authors have asked for."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

import trio

from benchmarks.week.observer import Findings
from benchmarks.week.routed.member import STEP_S, Member
from benchmarks.week.routed.run import STEPS
from murmura.protocols.routed.card import Card

log = logging.getLogger(__name__)

SETTLE_S: Final = STEPS * STEP_S + 70.0
"""Without an event for this long, members have trained, retried and exchanged what they can."""


class Observer:
    def __init__(self, members: Sequence[Member]) -> None:
        self.findings = Findings()
        self.withdrawn: dict[Member, bool] = {}
        """Each author's last decision."""
        self.undecided: set[Member] = set()
        """Authors whose last command has failed, or whose decision no disk has any more."""
        self._members = members
        self._editions: dict[str, int] = {}
        """The edition of the data for which each expert's hash was first published."""
        self._held: dict[Member, set[Member]] = {}
        """The authors whose experts each member has stored."""

    def note(self, kind: str, text: object = "") -> None:
        self.findings.counts[kind] += 1
        log.info("WEEK %s %s", kind, text)

    def fail(self, kind: str, text: str) -> None:
        if kind not in dict(self.findings.failures):
            self.findings.failures.append((kind, f"at {trio.current_time():.0f} s, {text}"))
            self.note("failure", text)

    def restored(self, member: Member, lost: Sequence[Card]) -> None:
        """A backup has replaced a disk, which may have had the only copy of a decision."""
        self._held.pop(member, None)
        left = {card for other in self._members for card in other.store.cards()}
        authors = {card.author for card in lost if card not in left}
        self.undecided.update(author for author in self.withdrawn if author.me in authors)

    def look(self) -> None:
        """Check what must hold at any time."""
        for member in self._members:
            self._check_kept(member)
            if member.guard.faults():
                self.fail("false_health_reports", f"{member} blames {member.guard.faults()}")
            own = member.experts().get(member.me)
            if own and member.mode and member.mode.progress().finished and not member.is_full:
                edition = self._editions.setdefault(own.sha256, member.edition)
                if edition != member.edition:
                    self.fail("false_health_reports", f"{member} has finished with a stale expert")

    def _check_kept(self, member: Member) -> None:
        cards = member.store.cards() + member.store.aside()
        stored = {card.author for card in cards if member.store.path(card).is_file()}
        held = {author for author in self._members if author.me in stored}
        for author in self._held.get(member, set()) - held - self.withdrawn.keys():
            self.fail("silent_losses", f"{member} has deleted the expert of {author}")
        self._held[member] = held

    def check_settled(self) -> None:
        self.note("routed_groups_checked")
        online = [member for member in self._members if member.is_online]
        for member in online:
            self._check_status(member)
        for member in (each for each in online if not each.is_full):
            link = member.world.network.link
            for other in online:
                if not (other.is_full or link(member.me, other.me).cut):
                    self._check_agreement(member, other)

    def _check_status(self, member: Member) -> None:
        if member.mode is None:
            return
        progress = member.mode.progress()
        problems = [*progress.problems, *filter(None, [member.checkpoints.problem])]
        is_explained = problems or member.mode.detail().get("own_expert") == "withdrawn"
        if member.me not in member.experts() and not is_explained:
            self.fail("silent_stalls", f"{member} has no expert, and gives no reason")
        if not progress.finished and not (member.is_full and problems):
            self.fail("silent_stalls", f"{member} could finish, and is at step {progress.step}")
        if problems and not member.is_full:
            self.fail("false_health_reports", f"{member} has room, and reports {problems}")

    def _check_agreement(self, member: Member, other: Member) -> None:
        if member.mode is None and member.store.byte_count() is None:
            return  # it is paused, and has not stored the size of an expert
        ours = member.experts()
        for author, card in other.experts().items():
            is_outdated = author in ours and ours[author].replaces(card)
            if ours.get(author) != card and not (is_outdated or member.access.refuses(author)):
                self.fail("models_differing", f"{member} lacks {other}'s expert of {card.name}")

    def check_end(self) -> None:
        """All members are online, admitted and connected, and have room."""
        for author in self._members:
            if not (author.mode and author.mode.progress().finished):
                self.fail("unfinished", f"{author} has not finished")
            if author in self.undecided:
                continue
            for member in self._members:
                is_used = author.me in member.experts()
                if is_used == self.withdrawn.get(author, False):
                    what = "withdrawal" if is_used else "expert"
                    self.fail("silent_losses", f"{member} lacks the {what} of {author}")

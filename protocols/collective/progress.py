"""Catching up: a joining or lagging peer polls the members' status and fetches their outer state.

| State | Activity |
|---|---|
| idle | none until the next poll, after `CHECK_S` |
| alone | a joining peer waits for its first contact |
| waiting | a poll is scheduled |
| asking | up to `ASKED_MAX` members report their status |
| fetching | downloads the majority's outer state by fragment, then polls again until it has caught up |

A fetched state is adopted between jobs, when its fragment is in no round. Rounds continue while a
contested state is fetched (`rivals`), so that a false claim stalls nobody.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

from murmura.protocols.collective.events import (
    AskStatus,
    CollectiveEffect,
    FetchState,
    StateFailed,
    StateFetched,
)
from murmura.protocols.collective.messages import FragmentStatus, PeerStatus, Stance
from murmura.protocols.collective.plan import Plan
from murmura.protocols.collective.rivals import Rivals
from murmura.protocols.collective.verdicts import Verdict, judge, step_of
from murmura.protocols.ids import PeerID

ASKED_MAX: Final = 16
"""In a smaller sample, a malicious minority would often be the majority."""
KNOWN_MIN: Final = 3
"""With fewer known members, unknown ones are polled too: they may be the only ones left."""
WITNESSES_MAX: Final = 2
"""Further members that confirm a fetched state. Each must take a snapshot to do so."""
CONTACTS_WAIT_S: Final = 15.0
"""A joining peer that finds no member for this long starts alone, unless training has begun."""
ANSWERS_WAIT_S: Final = 10.0
DOUBT_S: Final = 1.0
"""The delay from a missed round to a poll, because the others may still be in that round."""
CHECK_S: Final = 60.0
"""The interval of routine polls, which reveal missed rounds and a missed end of the run."""
POLL_S: Final = 1.0
"""The interval of polls while this peer is behind and the others are in a round."""
AGAIN_S: Final = 0.1
"""The delay from adopting a state to checking that it is still the newest."""
POLLS_MAX: Final = 200
"""After this many polls, a state is fetched even if its holders are in a round."""
RESUME_POLL_S: Final = 0.5
RESUME_POLLS_MAX: Final = 16
"""A resuming peer polls this often for a member that is starting too, and may be further."""


@dataclass(frozen=True, slots=True)
class Taken:
    """A state that was fetched."""

    version: int
    hashes: tuple[bytes, ...]
    has_ours: bool
    plan: Plan | None = None
    step: int = 0
    """The step that its holders reported."""


@dataclass(slots=True)
class _Wanted:
    """The state that the last poll chose for a fragment."""

    verdict: Verdict
    donors: list[PeerID]
    """The members left to fetch it from."""
    instead_of: bytes
    """Our lineage hash when it was chosen."""
    step: int


class PeerProgress:
    """The state machine that polls members and fetches their outer state.

    Args:
      is_known: tells whether a member has contributed work. Polls prefer such members, so that
        Sybil identities cannot outvote them.
      lead_max: how many steps a single member may claim beyond the state that it has.
      rivals: None if only the head count decides.
      awaits_rounds: let the members' round end before fetching, because it does not wait for us.
    """

    def __init__(
        self,
        own: PeerID,
        *,
        rng: random.Random,
        is_known: Callable[[PeerID], bool] = lambda peer: True,
        lead_max: int = 1 << 62,
        rivals: Rivals | None = None,
        awaits_rounds: bool = True,
    ) -> None:
        self.rivals = rivals
        self._awaits_rounds = awaits_rounds
        self._lead_max = lead_max
        self._own = own
        self._rng = rng
        self._is_known = is_known
        self._state: Literal["idle", "alone", "waiting", "asking", "fetching"] = "idle"
        self._counts = True
        """Whether our own state is a candidate."""
        self._asked: set[PeerID] = set()
        self._answers: dict[PeerID, PeerStatus] = {}
        self._finished_first: dict[PeerID, bool] = {}
        self.alongside: set[PeerID] = set()
        """Members whose answers to this poll were left out, because they train in step with us."""
        self._voters: set[PeerID] = set()
        """The random sample of this poll. Others were asked at their own request."""
        self._wanted: dict[int, _Wanted] = {}
        self.repairs: dict[int, tuple[PeerID, ...]] = {}
        """By fragment: the members whose bits must replace ours."""
        self._behind: dict[int, tuple[bytes, ...]] = {}
        """The fragments that are behind in the last poll, with the members' state and its parent."""
        self._groups: dict[int, Collection[PeerID]] = {}
        """By fragment: the members of the round that produced our state."""
        self._overtaken: set[tuple[PeerID, int]] = set()
        """Members and fragments whose answers to this poll predate a round that we had together."""
        self.rounds: dict[int, int] = {}
        """By fragment: the newest round in flight among members with our state, in the last poll."""
        self.has_rounds = False
        """The last poll found such a round."""
        self.has_company = False
        """The last poll found a member with a state."""
        self._polls = 0
        self._resume_polls = 0
        """The polls left in which a resuming peer waits for starting members."""
        self._has_loading = False
        """A member in this poll has not loaded its model yet."""
        self._awaited: dict[int, int] = {}
        """By fragment: the version of the round that we let finish before fetching."""
        self._has_adopted = False
        self._fetching: int | None = None
        self._fetched: dict[int, Taken] = {}
        self.wake_at_s = math.inf
        """The time of the next poll, or the timeout of the current one."""
        self.since_s = math.inf
        """When catching up started; infinite while idle."""
        self.step = 0
        """The run's step, according to the polls."""
        self.adoptions = 0

    # --- triggers ---

    def start_joining(self, now_s: float, *, counts: bool) -> None:
        """Start as a joining peer. `counts` tells whether it has a state of its own."""
        self._counts = counts
        self._resume_polls = RESUME_POLLS_MAX if counts else 0
        self._state = "alone"
        self.wake_at_s = now_s + CONTACTS_WAIT_S

    def retry(self, now_s: float, delay_s: float = DOUBT_S) -> None:
        """Ask again soon, as a peer without a state worth keeping."""
        self._counts = False
        self.doubt(now_s, delay_s)

    def doubt(self, now_s: float, delay_s: float = DOUBT_S) -> None:
        """Schedule a poll, because the others may have moved on."""
        if self._state == "idle":
            self._state = "waiting"
            self.wake_at_s = now_s + delay_s

    def claimed(self, now_s: float, peer: PeerID) -> None:
        """Poll a peer that says it is clearly further, if its state could be adopted."""
        if self.rivals and self.rivals.claimed(now_s, peer):
            self.doubt(now_s)

    def differs(self, now_s: float, fragment: int, donors: tuple[PeerID, ...]) -> None:
        """Fetch these members' state even if it has our lineage hash."""
        self.repairs[fragment] = donors
        self.doubt(now_s)

    # --- responses ---

    def answered(
        self,
        peer: PeerID,
        status: PeerStatus,
        stance: Stance = "open",
        finished_first: bool | None = None,
    ) -> None:
        """Record a member's status."""
        if self._state == "asking" and peer in self._asked:
            self._asked.discard(peer)
            self._answers[peer] = status
            if finished_first is not None:
                self._finished_first[peer] = finished_first
            if self.rivals:
                self.rivals.answered(peer, stance)

    def failed(self, peer: PeerID, *, is_loading: bool = False) -> None:
        """Record that a member did not respond."""
        self._has_loading |= is_loading and peer in self._asked
        self._asked.discard(peer)

    def averaged(self, fragment: int, lineage_hash: bytes, group: Collection[PeerID]) -> None:
        """Record that a round with this group produced our new state, which may outdate a poll."""
        self._groups[fragment] = group
        self._overtaken |= {(peer, fragment) for peer in group if peer in self._answers}
        if self._behind.get(fragment, ())[:1] == (lineage_hash,):
            del self._behind[fragment]
            if fragment in self._wanted:
                self._wanted[fragment].donors.clear()

    def fetched(self, event: StateFetched | StateFailed) -> None:
        """Record the result of a fetch."""
        if self._fetching != event.fragment:
            return
        self._fetching = None
        wanted = self._wanted[event.fragment]
        if isinstance(event, StateFailed) and event.is_put_off:
            wanted.donors.clear()
        # The source may have advanced since it reported that state.
        elif isinstance(event, StateFetched) and wanted.verdict.lineage_hash in event.hashes:
            self._fetched[event.fragment] = Taken(
                event.version, event.hashes, event.has_ours, event.plan, wanted.step
            )
            wanted.donors.clear()
            if wanted.verdict.contest:
                self._behind[event.fragment] = event.hashes[:2]
        elif self.rivals and wanted.verdict.contest:
            was_tested = isinstance(event, StateFailed) and event.was_tested
            self.rivals.failed(event.now_s, [event.peer], was_tested=was_tested)
            for contested in self._wanted.values():  # the test covers all fragments
                if contested.verdict.contest:
                    contested.donors.clear()
        elif isinstance(event, StateFailed) and not wanted.donors:
            self.repairs.pop(event.fragment, None)  # until the next comparison

    def to_adopt(self, fragment: int, mine: FragmentStatus) -> Taken | None:
        """Return the fetched state to adopt. It is dropped if ours has changed since the poll.

        A contested one stays, because training continues during its test.
        """
        if fragment not in self._fetched:
            return None
        wanted = self._wanted[fragment]
        if not wanted.verdict.contest and wanted.instead_of != mine.lines[0]:
            del self._fetched[fragment]
        return self._fetched.get(fragment)

    def adopted(self, fragment: int, *, finite: bool) -> Taken:
        """Return and forget a fetched state, which was adopted if `finite`."""
        self.adoptions += int(finite)
        self._has_adopted = finite
        if finite:
            self._groups.pop(fragment, None)
            self.repairs.pop(fragment, None)
            self.step = 0  # it may be that of another lineage
            if self.rivals:
                self.rivals.adopted()
        return self._fetched.pop(fragment)

    # --- queries and effects ---

    @property
    def settled(self) -> bool:
        """Whether no poll or fetch is pending."""
        return self._state == "idle"

    @property
    def is_resuming(self) -> bool:
        """Whether this peer has a stored state, and has not yet decided to continue from it."""
        return self._resume_polls > 0

    @property
    def apart(self) -> Mapping[PeerID, int]:
        """See `Rivals.apart`."""
        return self.rivals.apart if self.rivals else {}

    @property
    def is_fetching(self) -> bool:
        return self._state == "fetching"

    @property
    def is_behind(self) -> bool:
        """Whether the last poll found a state to adopt for any fragment."""
        return bool(self._behind)

    def is_after(self, fragment: int) -> bool:
        """Tell whether the last poll found a state to adopt for this fragment."""
        return fragment in self._behind

    def is_far_ahead(self, fragment: int, lineage_hash: bytes) -> bool:
        """Tell whether the members' state is not a child of `lineage_hash`, so our round cannot produce it."""
        return lineage_hash not in self._behind.get(fragment, (lineage_hash,))

    def go_on(
        self, now_s: float, contacts: Sequence[PeerID], mine: Sequence[FragmentStatus]
    ) -> list[CollectiveEffect]:
        """Advance the state machine. `mine` has the status of each of our fragments."""
        if self._state == "alone" and (contacts or now_s >= self.wake_at_s):
            return self._question(now_s, contacts)
        if self._state in ("waiting", "idle") and now_s >= self.wake_at_s:
            return self._question(now_s, contacts)
        if self._state == "asking" and (not self._asked or now_s >= self.wake_at_s):
            if self._awaits_starting_member(max((own.version for own in mine), default=0)):
                self._resume_polls -= 1
                self._state = "waiting"
                self.wake_at_s = now_s + RESUME_POLL_S
            else:
                self._conclude(now_s, mine)
        return self._fetch(now_s) if self._state == "fetching" else []

    def _awaits_starting_member(self, version: int) -> bool:
        """Of members that return together, the furthest starts first, and the others follow it."""
        answers = self._answers.values()
        if not (self.is_resuming and version) or any(status.fragments for status in answers):
            return False
        return self._has_loading or any(status.step > version for status in answers)

    def _question(self, now_s: float, contacts: Sequence[PeerID]) -> list[CollectiveEffect]:
        claimants = sorted(self.rivals.claimants) if self.rivals else []
        if not (contacts or claimants):
            self.has_rounds = self.has_company = False
            self._forget_step_if_behind()
            self._rest(now_s)
            return []
        self._state = "asking"
        self.since_s = min(self.since_s, now_s)
        self._answers.clear()
        self._finished_first.clear()
        self._has_loading = False
        self._overtaken.clear()
        self.alongside.clear()
        known = [peer for peer in contacts if self._is_known(peer)]
        among = known if len(known) >= KNOWN_MIN else contacts
        asked = self._rng.sample(list(among), min(ASKED_MAX, len(among)))
        self._voters = set(asked)
        asked += [peer for peer in claimants if peer not in self._voters]
        self._asked = set(asked)
        if self.rivals:
            self.rivals.polling(set(contacts))
        self.wake_at_s = now_s + ANSWERS_WAIT_S
        return [AskStatus(peer) for peer in asked]

    def _conclude(self, now_s: float, mine: Sequence[FragmentStatus]) -> None:
        """Decide what to fetch, once all members have responded or timed out."""
        said = {peer: found for peer, found in self._answers.items() if found.fragments}
        self._forget_step_if_behind()
        self._behind.clear()
        self._wanted.clear()
        self.rounds.clear()
        for index, own in enumerate(mine):
            found = {
                peer: self._current(peer, index, status.fragments[index], own)
                for peer, status in said.items()
            }
            verdict = self._judge(now_s, index, own, found)
            if verdict is None or verdict.contest:
                waiting = [s.round for s in found.values() if s.lines[0] == own.lines[0]]
                if any(waiting):
                    self.rounds[index] = max(waiting)
            else:
                self._behind[index] = found[verdict.donors[0]].lines[:2]
            if verdict is not None and not self._waits_for_round(index, verdict, found):
                donors = list(verdict.donors)
                self._rng.shuffle(donors)
                step = step_of({peer: said[peer] for peer in donors})
                verdict = replace(verdict, donors=tuple(donors))
                self._wanted[index] = _Wanted(verdict, donors, own.lines[0], step)
        self.has_rounds = bool(self.rounds)
        self.has_company = bool(said)
        self._follow_step({p: s for p, s in said.items() if p in self._voters}, mine)
        self._state = "fetching"
        self.wake_at_s = math.inf  # the shell's deadline bounds a fetch

    def _judge(
        self, now_s: float, index: int, own: FragmentStatus, found: Mapping[PeerID, FragmentStatus]
    ) -> Verdict | None:
        votes = {peer: status for peer, status in found.items() if peer in self._voters}
        verdict = judge(
            self._own,
            own,
            votes,
            counts=self._counts,
            alongside=len(self.alongside),
            finished_first=self._finished_first,
        )
        if self.rivals and self._counts:
            verdict = self.rivals.overrule(now_s, verdict, own, found)
        donors = [peer for peer in self.repairs.get(index, ()) if peer in found]
        donors = [peer for peer in donors if found[peer].lines[0] == own.lines[0]]
        return verdict or (Verdict(own.lines[0], tuple(donors)) if donors else None)

    def _follow_step(
        self, said: Mapping[PeerID, PeerStatus], mine: Sequence[FragmentStatus]
    ) -> None:
        """A step counts only with a state that we have or are about to adopt."""
        if self.rivals and not self._behind:
            rivals = self.rivals
            version = mine[0].version
            said = {
                peer: status
                for peer, status in said.items()
                if not rivals.is_further(status.fragments[0].version, version)
            }
        step = step_of(said)
        if len(said) == 1 and any(own.version for own in mine):
            (status,) = said.values()
            shown = max(fragment.version for fragment in status.fragments)
            step = min(step, shown + self._lead_max)
        self.step = max(self.step, step)

    def _current(
        self, peer: PeerID, index: int, theirs: FragmentStatus, own: FragmentStatus
    ) -> FragmentStatus:
        """A member that answered before the end of a round with us has our state by now."""
        was_in_ours = peer in self._groups.get(index, ()) and theirs.round == own.version
        is_old = was_in_ours or (peer, index) in self._overtaken
        return replace(own, round=0) if is_old and theirs.lines[0] in own.lines[1:] else theirs

    def _forget_step_if_behind(self) -> None:
        """The peers that reported the step may have left before we had their state."""
        if self._behind:
            self.step = 0

    def _waits_for_round(
        self, index: int, verdict: Verdict, found: Mapping[PeerID, FragmentStatus]
    ) -> bool:
        """Tell whether to wait for the sources' round, which would make a fetched state stale.

        At most one round is awaited, and never that of a single member, which is waiting for us.
        """
        if not self._awaits_rounds or self._polls >= POLLS_MAX or verdict.contest:
            return False
        rounds = [found[peer].round for peer in verdict.donors if found[peer].round]
        if len(rounds) < 2 or 2 * len(rounds) <= len(verdict.donors):
            return False
        newest = max(rounds)
        return newest <= self._awaited.setdefault(index, newest)

    def _fetch(self, now_s: float) -> list[CollectiveEffect]:
        """Fetch the next fragment from its next source. When none is left, poll again if behind."""
        if self._fetching is not None:
            return []
        for index, wanted in self._wanted.items():
            if wanted.donors:
                self._fetching = index
                donor = wanted.donors.pop()
                verdict = wanted.verdict
                others = tuple(peer for peer in verdict.donors if peer != donor)[:WITNESSES_MAX]
                repairs = index in self.repairs
                return [
                    FetchState(donor, index, others, verdict.lineage_hash, verdict.contest, repairs)
                ]
        if self._fetched:
            return []  # they are adopted first
        if not self._behind:
            self._rest(now_s)
            return []
        self._polls += 1
        self._state = "waiting"
        self.wake_at_s = now_s + (AGAIN_S if self._has_adopted else POLL_S)
        self._has_adopted = False
        return []

    def _rest(self, now_s: float) -> None:
        self._state = "idle"
        self.since_s = math.inf
        self._counts = True
        self._polls = self._resume_polls = 0
        self._awaited.clear()
        self._behind.clear()
        self.wake_at_s = now_s + CHECK_S
        if self.rivals and self.rivals.claimants:
            self.doubt(now_s)

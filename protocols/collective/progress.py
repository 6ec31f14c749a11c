"""Catching up: a joining or lagging peer polls the members' status and fetches their outer state.

| state | what happens |
|---|---|
| idle | until the next look, after `CHECK_S` |
| alone | a newcomer without contacts waits for the first |
| waiting | until it is time to ask |
| asking | up to `ASKED_MAX` members say where they are |
| fetching | fragment by fragment, the outer state that most of them have; then it asks again, until it is where they are |

What was fetched is adopted between two jobs, when the fragment is in no round.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from murmura.protocols.collective.events import (
    AskStatus,
    CollectiveEffect,
    FetchState,
    StateFailed,
    StateFetched,
)
from murmura.protocols.collective.messages import FragmentStatus, PeerStatus
from murmura.protocols.collective.plan import Plan
from murmura.protocols.collective.verdicts import Verdict, judge, step_of
from murmura.protocols.ids import PeerID

ASKED_MAX: Final = 16
"""In a smaller sample, a malicious minority would often be the majority."""
KNOWN_MIN: Final = 3
"""Where fewer are known for their work, strangers are asked as well: they may be all that has gone on while we were away."""
WITNESSES_MAX: Final = 2
"""Asked whether they have the state that one of them gives: each makes a copy for it."""
CONTACTS_WAIT_S: Final = 15.0
"""A newcomer that finds nobody for so long begins by itself."""
ANSWERS_WAIT_S: Final = 10.0
DOUBT_S: Final = 1.0
"""Between a missed round and the question where the others are: their round may not be over yet."""
CHECK_S: Final = 60.0
"""Between two questions without any reason: whoever missed the end of everything finds out."""
POLL_S: Final = 1.0
"""Between two questions of who is behind, while the others are in a round."""
AGAIN_S: Final = 0.1
"""Between a state that was adopted and the question whether it is the newest."""
POLLS_MAX: Final = 200
"""Then what there is is fetched: rounds do not last so long."""


@dataclass(frozen=True, slots=True)
class Taken:
    """A state that was fetched."""

    version: int
    lines: tuple[bytes, ...]
    has_ours: bool
    plan: Plan | None = None


class PeerProgress:
    """Questions, answers, and fetches that follow from them.

    Args:
      is_known: tells whether a member is known for its work. Whoever comes with many identities would outvote all others.
      lead_max: how many steps a single member may claim beyond the state that it has.
    """

    def __init__(
        self,
        own: PeerID,
        *,
        rng: random.Random,
        is_known: Callable[[PeerID], bool] = lambda peer: True,
        lead_max: int = 1 << 62,
    ) -> None:
        self._lead_max = lead_max
        self._own = own
        self._rng = rng
        self._is_known = is_known
        self._state: Literal["idle", "alone", "waiting", "asking", "fetching"] = "idle"
        self._counts = True
        """Our own state is one to keep."""
        self._asked: set[PeerID] = set()
        self._answers: dict[PeerID, PeerStatus] = {}
        self.alongside: set[PeerID] = set()
        """Members whose answers to this poll were left out, because they train in step with us."""
        self._donors: dict[int, list[PeerID]] = {}
        """Of the fragments that we are after, whom to ask next."""
        self._holders: dict[int, tuple[PeerID, ...]] = {}
        """Of each of them, who has said to have the state that we are after."""
        self._lines: dict[int, tuple[bytes, bytes]] = {}
        """Of the states that we are after, and of ours when that was decided."""
        self._behind: dict[int, bytes] = {}
        """Fragments of which others have another state than we, by what they said last; and from which it came."""
        self.rounds: dict[int, int] = {}
        """The versions of rounds in which others with our state are, by what they said last."""
        self._polls = 0
        self._awaited: dict[int, int] = {}
        """Of the fragments that we are after, the round whose end we have waited for."""
        self._has_adopted = False
        self._fetching: int | None = None
        self._fetched: dict[int, Taken] = {}
        self.wake_at_s = math.inf
        """When it asks next; while it is idle, now and then."""
        self.since_s = math.inf
        """When it last began to ask; inf while it is idle."""
        self.step = 0
        """Where the run is, as far as was asked."""
        self.adoptions = 0

    # --- what begins it ---

    def newcomer(self, now_s: float, *, counts: bool) -> None:
        """We have just come in, without a state or with an old one."""
        self._counts = counts
        self._state = "alone"
        self.wake_at_s = now_s + CONTACTS_WAIT_S

    def retry(self, now_s: float) -> None:
        """Ask again soon, as a peer without a state worth keeping."""
        self._counts = False
        self.doubt(now_s)

    def doubt(self, now_s: float) -> None:
        """Others may have gone on without us."""
        if self._state == "idle":
            self._state = "waiting"
            self.wake_at_s = now_s + DOUBT_S

    # --- what comes back ---

    def answered(self, peer: PeerID, status: PeerStatus) -> None:
        """A member said where it is."""
        if self._state == "asking" and peer in self._asked:
            self._asked.discard(peer)
            self._answers[peer] = status

    def failed(self, peer: PeerID) -> None:
        """A member does not answer."""
        self._asked.discard(peer)

    def fetched(self, event: StateFetched | StateFailed) -> None:
        """A state is here, or is not to be had from this donor."""
        if self._fetching != event.fragment:
            return
        self._fetching = None
        # The donor may have gone on meanwhile, from the state that it named.
        if isinstance(event, StateFetched) and self._lines[event.fragment][0] in event.lines:
            self._fetched[event.fragment] = Taken(
                event.version, event.lines, event.has_ours, event.plan
            )
            self._donors.pop(event.fragment, None)

    def to_adopt(self, fragment: int, mine: FragmentStatus) -> Taken | None:
        """Return the fetched state that is to be taken now. It is forgotten when ours has changed since it was decided on."""
        if fragment in self._fetched and self._lines[fragment][1] != mine.lines[0]:
            del self._fetched[fragment]
        return self._fetched.get(fragment)

    def adopted(self, fragment: int, *, finite: bool) -> Taken:
        """The fetched state was taken, or is of no use."""
        self.adoptions += int(finite)
        self._has_adopted = finite
        return self._fetched.pop(fragment)

    # --- what is to be done ---

    @property
    def settled(self) -> bool:
        """Nothing is asked or fetched."""
        return self._state == "idle"

    @property
    def is_fetching(self) -> bool:
        return self._state == "fetching"

    @property
    def is_behind(self) -> bool:
        """Others have another state of some fragment, by what they said last."""
        return bool(self._behind)

    def is_after(self, fragment: int) -> bool:
        """Tell whether another state of this fragment is on its way to us."""
        return fragment in self._behind

    def is_far_ahead(self, fragment: int, line: bytes) -> bool:
        """Tell whether the others' state is not the next one after `line`: that may be coming by a round that we are in."""
        return self._behind.get(fragment, line) != line

    def go_on(
        self, now_s: float, contacts: Sequence[PeerID], mine: Sequence[FragmentStatus]
    ) -> list[CollectiveEffect]:
        """Take the next steps. `mine` says where we are, fragment by fragment."""
        if self._state == "alone" and (contacts or now_s >= self.wake_at_s):
            return self._question(now_s, contacts)
        if self._state in ("waiting", "idle") and now_s >= self.wake_at_s:
            return self._question(now_s, contacts)
        if self._state == "asking" and (not self._asked or now_s >= self.wake_at_s):
            self._conclude(mine)
        return self._fetch(now_s) if self._state == "fetching" else []

    def _question(self, now_s: float, contacts: Sequence[PeerID]) -> list[CollectiveEffect]:
        if not contacts:
            self._forget_step_if_behind()
            self._rest(now_s)
            return []
        self._state = "asking"
        self.since_s = min(self.since_s, now_s)
        self._answers.clear()
        self.alongside.clear()
        known = [peer for peer in contacts if self._is_known(peer)]
        among = known if len(known) >= KNOWN_MIN else contacts
        asked = self._rng.sample(list(among), min(ASKED_MAX, len(among)))
        self._asked = set(asked)
        self.wake_at_s = now_s + ANSWERS_WAIT_S
        return [AskStatus(peer) for peer in asked]

    def _conclude(self, mine: Sequence[FragmentStatus]) -> None:
        """Everybody has answered, or had the time to."""
        said = {peer: found for peer, found in self._answers.items() if found.fragments}
        self._forget_step_if_behind()
        step = step_of(said)
        if len(said) == 1 and any(own.version for own in mine):
            (status,) = said.values()
            shown = max(fragment.version for fragment in status.fragments)
            step = min(step, shown + self._lead_max)
        self.step = max(self.step, step)
        self._behind.clear()
        self.rounds.clear()
        for index, own in enumerate(mine):
            found = {peer: status.fragments[index] for peer, status in said.items()}
            verdict = judge(
                self._own, own, found, counts=self._counts, alongside=len(self.alongside)
            )
            if verdict is None:
                waiting = [s.round for s in found.values() if s.lines[0] == own.lines[0]]
                if any(waiting):
                    self.rounds[index] = max(waiting)
                continue
            (*_, before) = found[verdict.donors[0]].lines[:2]
            self._behind[index] = before
            if self._polls < POLLS_MAX and self._waits_for_round(index, verdict, found):
                continue
            donors = list(verdict.donors)
            self._rng.shuffle(donors)
            self._donors[index] = donors
            self._holders[index] = tuple(donors)
            self._lines[index] = verdict.line, own.lines[0]
        self._state = "fetching"
        self.wake_at_s = math.inf  # the shell's deadline bounds a fetch

    def _forget_step_if_behind(self) -> None:
        """The peers that reported the step may have left before we had their state."""
        if self._behind:
            self.step = 0

    def _waits_for_round(
        self, index: int, verdict: Verdict, found: Mapping[PeerID, FragmentStatus]
    ) -> bool:
        """Tell whether to let the donors' round end first: what could be fetched now would be old when it is here.

        One round at most. If they are in the next one by then, there is no better time; and one alone waits for us.
        """
        rounds = [found[peer].round for peer in verdict.donors if found[peer].round]
        if len(rounds) < 2 or 2 * len(rounds) <= len(verdict.donors):
            return False
        newest = max(rounds)
        return newest <= self._awaited.setdefault(index, newest)

    def _fetch(self, now_s: float) -> list[CollectiveEffect]:
        """Fetch the next fragment, from its next donor. When all are here, or have no donor left, ask again, until nothing is
        left to be fetched."""
        if self._fetching is not None:
            return []
        for index, donors in self._donors.items():
            if donors:
                self._fetching = index
                donor = donors.pop()
                others = tuple(peer for peer in self._holders[index] if peer != donor)
                return [FetchState(donor, index, others[:WITNESSES_MAX], self._lines[index][0])]
        self._donors.clear()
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
        self._polls = 0
        self._awaited.clear()
        self._behind.clear()
        self.wake_at_s = now_s + CHECK_S

"""The averaging core: finds the peers that want the same round, and averages with them.

A round is named by a key (what is averaged) and a version (which state of it). Both are opaque. For
each key, a peer requests one round at a time, with a later version than the last one started.

1. The peer repeats Join to the round's rendezvous peer (`contacts`) until a group is formed. It
   skips a rendezvous peer that does not respond, and follows a hint to a higher-ranked one.
2. The rendezvous peer forms groups (`rendezvous`). A round starts once all members have agreed, and a
   peer agrees to the first group that it is offered.
3. The group all-reduces, and agrees on which vectors are in the mean (`round`). After the first
   Begin, a peer joins no other round of this version, so no vector is counted twice.
4. A late peer is told the others' version, and joins the next round.

The shell executes exchanges and fetches, and keeps a round's data until ForgetRound.

Invariant: for each key and version, this peer's vector enters at most one round that has begun. A
key has one request, and a request has one round at a time. Before Begin no vector has been sent, so
the peer may still try another group. After Begin, an abort does not show that the others have
failed too: they may commit a mean that includes our vector. The version is therefore recorded in
`_begun` however the round ends, and requesting it again is an error. Only `rewind` lifts this, for
a caller that has discarded that history.
"""

from __future__ import annotations

import math
import random
import statistics
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Final, assert_never

from murmura.protocols.averaging.caution import DepartureHistory
from murmura.protocols.averaging.contacts import Contacts, rank
from murmura.protocols.averaging.events import (
    AveragingEvent,
    ExchangeFailed,
    ForgetRound,
    Gathering,
    MeanReady,
    Phases,
    RoundAborted,
    RoundCancelled,
    RoundFinished,
    RoundWanted,
)
from murmura.protocols.averaging.messages import (
    Agree,
    Alone,
    Begin,
    Come,
    Decline,
    Form,
    Have,
    Join,
    Late,
    Leaving,
    Member,
    Message,
    Noted,
    Prepare,
    Promise,
    Trouble,
    round_id_of,
)
from murmura.protocols.averaging.pair_failures import PairFailures
from murmura.protocols.averaging.rendezvous import Rendezvous
from murmura.protocols.averaging.round import Effects, Round
from murmura.protocols.averaging.round_stats import Account
from murmura.protocols.averaging.settings import AveragingSpec
from murmura.protocols.core import (
    Blame,
    ContactsFound,
    LookForContacts,
    PeerDown,
    Received,
    Send,
    Tick,
)
from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.ids import PeerID

_ENDED_MAX: Final = 2
"""Ended rounds that are kept per key, to answer slower members."""
_HINTS_MAX: Final = 4
"""Redirections to another rendezvous peer that are followed in one round."""
_LOOK_S: Final = 2.0
"""The interval between DHT lookups while no peer is known."""
_STATED_MAX: Final = 1024
_USUAL_SHARE: Final = 0.3
"""The weight of the newest exchange in the moving average of durations."""
_PATIENCE: Final = 4
"""An exchange times out after this multiple of its usual duration."""


@dataclass(slots=True)
class _Want:
    """A round that was requested locally and has not ended."""

    join: Join
    since_s: float
    place: PeerID
    answer_by_s: float
    """When the rendezvous peer is considered unresponsive."""
    ask_at_s: float
    leave_by_s: float
    """When the rendezvous peer must have formed a group, even if it responds."""
    asked: dict[PeerID, None] = field(default_factory=dict)
    callers: set[PeerID] = field(default_factory=set)
    """Lower-ranked rendezvous peers that have joins. They are asked too if ours forms no group
    soon, because the others may be unable to reach it.
    """
    excluded: set[PeerID] = field(default_factory=set)
    hints: int = 0
    formed_s: float = 0.0
    round: Round | None = None


@dataclass(slots=True)
class _Ended:
    round: Round
    until_s: float


class Averaging:
    """The core of group averaging, for all keys of one peer.

    Args:
      bandwidth_max: no honest peer states more. One that does is left out of exchanges; clamping
        its claim would make peers of different releases disagree on the shards.
    """

    def __init__(
        self,
        own: PeerID,
        spec: AveragingSpec,
        *,
        rng: random.Random,
        bandwidth_max: float = math.inf,
    ) -> None:
        self._own = own
        self._bandwidth_max = bandwidth_max
        self._spec = spec
        self.contacts = Contacts(own)
        self._rendezvous = Rendezvous(
            own, spec, self.contacts, rng, passed=self._passed, lag_s=self._lag_s
        )
        self._wants: dict[str, _Want] = {}
        self._ended: dict[bytes, _Ended] = {}
        self._committed: dict[str, Round] = {}
        """By key: the latest round that has committed, even if its mean is not here yet."""
        self._versions: dict[str, int] = {}
        """By key: the version that was last requested."""
        self._begun: dict[str, int] = {}
        """By key: the newest version whose round has started here."""
        self._usual_s: dict[str, float] = {}
        """By key: the moving average of exchange durations."""
        self._expected_s = math.inf
        """The estimated duration, used until one has been measured."""
        self._ceiling_s: dict[str, float] = {}
        """By key: the longest timeout of an exchange."""
        self._pair_failures = PairFailures()
        self._stated: dict[str, dict[PeerID, int]] = {}
        """By key: the versions that other peers have reported."""
        self._look_at_s = 0.0
        self.accounts: dict[str, Account] = {}
        self.caution: defaultdict[str, DepartureHistory] = defaultdict(DepartureHistory)

    @property
    def wake_at_s(self) -> float:
        """The time of the next Tick."""
        times = [self._rendezvous.wake_at_s]
        for want in self._wants.values():
            seeking = min(want.ask_at_s, want.answer_by_s, want.leave_by_s)
            times.append(want.round.wake_at_s if want.round is not None else seeking)
        times += [ended.until_s for ended in self._ended.values()]
        return min(times)

    @property
    def held(self) -> int:
        """The number of stored entries that other peers can create."""
        stated = sum(len(versions) for versions in self._stated.values())
        return self._rendezvous.held + len(self._ended) + stated + len(self._pair_failures)

    def knows(self, round_id: bytes) -> bool:
        """Tell whether this is a current or recently ended round of this peer."""
        return self._round(round_id) is not None

    def expect(self, gathering: Gathering) -> None:
        """Wait for these peers only. Others may still join, unless the gathering is closed."""
        self.contacts.restrict(gathering.peers, is_closed=gathering.is_closed)
        self._spec = self._rendezvous.spec = replace(
            self._spec, gather_floor_s=gathering.floor_s, gather_ceiling_s=gathering.ceiling_s
        )

    def rewind(self, key: str) -> None:
        """Allow earlier versions again, between rounds: the caller has adopted another history."""
        self._begun.pop(key, None)
        self._versions.pop(key, None)

    def start(self, now_s: float) -> Effects:
        return [LookForContacts()]

    def handle(self, event: AveragingEvent) -> Effects:
        """Process an event, and return its effects in execution order."""
        match event:
            case Tick(now_s):
                effects = self._tick(now_s)
            case Received(now_s, peer, message):
                self.contacts.heard(peer)
                effects = self._receive(now_s, peer, message)
            case PeerDown(now_s, peer):
                effects = self._lose(now_s, peer)
            case ContactsFound(now_s, peers):
                self.contacts.found(peers)
                effects = [
                    effect for want in self._seeking() for effect in self._look_around(now_s, want)
                ]
            case RoundWanted():
                effects = self._want(event)
            case RoundCancelled(now_s, key):
                effects = self._cancel(now_s, key)
            case MeanReady(now_s, round_id, exchange, digests):
                round_ = self._round(round_id)
                effects = round_.mean_ready(now_s, exchange, digests) if round_ is not None else []
            case ExchangeFailed(now_s, round_id, exchange, peer):
                round_ = self._round(round_id)
                effects = round_.failed(now_s, exchange, peer) if round_ is not None else []
            case _:
                assert_never(event)
        return effects + self._end_rounds(event.now_s)

    def _seeking(self) -> list[_Want]:
        return [want for want in self._wants.values() if want.round is None]

    def _round(self, round_id: bytes) -> Round | None:
        ended = self._ended.get(round_id)
        if ended is not None:
            return ended.round
        return next(
            (w.round for w in self._wants.values() if w.round and w.round.round_id == round_id),
            None,
        )

    # --- requesting a round ---

    def _want(self, event: RoundWanted) -> Effects:
        now_s = event.now_s
        key = event.key
        if key in self._wants or event.version <= self._begun.get(key, -1):
            raise LocalProtocolError(f"version {event.version} of {key} was requested out of order")
        if not 0 < event.weight <= self._spec.weight_max:
            raise LocalProtocolError(f"invalid weight: {event.weight}")
        self._versions[key] = event.version
        self._expected_s = event.expected_s
        self._ceiling_s[key] = max(self._spec.exchange_ceiling_s, event.slowest_s)
        join = Join(key, event.version, event.layout, event.weight, event.bandwidth, event.note)
        want = self._wants[key] = _Want(join, now_s, self._own, math.inf, math.inf, math.inf)
        return [*self._go_to(now_s, want, self._place(now_s, want)), *self._look_if_alone(now_s)]

    def _look_if_alone(self, now_s: float) -> Effects:
        if len(self.contacts) or now_s < self._look_at_s:
            return []
        self._look_at_s = now_s + _LOOK_S
        return [LookForContacts()]

    def _place(self, now_s: float, want: _Want) -> PeerID:
        join = want.join
        return self.contacts.place(now_s, join.key, join.version, excluded=want.excluded)

    def _go_to(self, now_s: float, want: _Want, place: PeerID) -> Effects:
        """Send our Join to this rendezvous peer."""
        want.place = place
        want.answer_by_s = now_s + self._spec.answer_s
        gather_s = self._spec.gather_ceiling_s + self._lag_s(self.contacts.live(now_s))
        want.leave_by_s = now_s + gather_s + self._spec.answer_s
        return self._ask(now_s, want)

    def _ask(self, now_s: float, want: _Want) -> Effects:
        places = {want.place: None} | dict.fromkeys(sorted(want.callers))
        want.asked |= places
        want.callers.clear()
        want.ask_at_s = now_s + self._spec.answer_s / 3
        return [Send(place, want.join) for place in places]

    def _look_around(self, now_s: float, want: _Want) -> Effects:
        """Switch to a higher-ranked rendezvous peer, if there is one now."""
        place = self._place(now_s, want)
        if place == want.place or self._is_better(want.place, place, want):
            return []
        return self._go_to(now_s, want, place)

    def _is_better(self, a: PeerID, b: PeerID, want: _Want) -> bool:
        key = want.join.key
        version = want.join.version
        return a not in want.excluded and rank(a, key, version) < rank(b, key, version)

    def _cancel(self, now_s: float, key: str) -> Effects:
        want = self._wants.pop(key, None)
        if want is None or want.round is None:
            return []
        if want.round.begun_s is not None:
            self._begun[key] = want.join.version
        effects = want.round.leave("this peer cancelled it")
        return [*effects, *self._keep(now_s, want.round)]

    def _abort(self, now_s: float, want: _Want, reason: str) -> Effects:
        key = want.join.key
        version = want.join.version
        del self._wants[key]
        begun = want.round is not None and want.round.begun_s is not None
        if begun:
            self._begun[key] = version
        self._account(key).missed(now_s, reason)
        return [RoundAborted(key, version, reason, self._newest(now_s, key), begun)]

    def _newest(self, now_s: float, key: str) -> int:
        """Return the median of the other peers' versions, which a Byzantine minority cannot set.

        A peer that has reported none is assumed to have ours.
        """
        own = self._versions[key]
        stated = self._stated.get(key, {})
        others = [peer for peer in self.contacts.live(now_s) if self.contacts.named(peer)]
        return statistics.median_low([stated.get(peer, own) for peer in others] or [own])

    def _state(self, key: str, peer: PeerID, version: int) -> None:
        """Record a peer's reported version, for keys that this peer averages."""
        if key not in self._versions or not self.contacts.named(peer):
            return
        stated = self._stated.setdefault(key, {})
        stated.pop(peer, None)
        if len(stated) >= _STATED_MAX:
            del stated[next(iter(stated))]
        stated[peer] = version

    def _account(self, key: str) -> Account:
        if key not in self.accounts:
            self.accounts[key] = Account(self._spec.unhealthy_after)
        return self.accounts[key]

    def _passed(self, key: str, version: int) -> int | None:
        """Return our version if it is later than `version`, whose round is then obsolete."""
        newest = self._versions.get(key)
        return newest if newest is not None and newest > version else None

    # --- messages ---

    def _receive(self, now_s: float, peer: PeerID, message: Message) -> Effects:
        match message:
            case Join() | Come() if peer in self.contacts.ignored:
                newest = self._versions.get(message.key, message.version)
                return [Send(peer, Late(message.key, message.version, newest))]
            case Join():
                return self._receive_join(now_s, peer, message)
            case Noted():
                return self._receive_noted(now_s, peer, message)
            case Late():
                self._state(message.key, peer, message.newest)
                self._rendezvous.does_not_come(peer, message.key, message.version)
                return self._sent_away(now_s, peer, message, "came too late")
            case Alone():
                return self._sent_away(now_s, peer, message, "no other peer joined")
            case Come():
                return self._receive_come(now_s, peer, message)
            case Form():
                return self._receive_form(now_s, peer, message)
            case Agree():
                return [*self._rendezvous.agree(now_s, peer, message.round_id)]
            case Decline():
                return [*self._rendezvous.lose(now_s, peer, message.round_id)]
            case Begin() | Have() | Trouble() | Prepare() | Promise() | Leaving():
                round_ = self._round(message.round_id)
                if round_ is None:  # it may have been forgotten, so the sender is not blamed
                    return []
                return round_.receive(now_s, peer, message)
            case _:
                assert_never(message)

    def _receive_join(self, now_s: float, peer: PeerID, join: Join) -> Effects:
        if not 0 < join.weight <= self._spec.weight_max:
            return [Blame(peer, "requested an invalid weight")]
        self._state(join.key, peer, join.version)
        want = self._wanted(join.key, join.version)
        if want is not None and self._own not in want.asked:
            self._called_to(now_s, want, self._own)
        return [*self._rendezvous.join(now_s, peer, join)]

    def _wanted(self, key: str, version: int) -> _Want | None:
        """Return the request for this round, unless it has a group already."""
        want = self._wants.get(key)
        return (
            want
            if want is not None and want.join.version == version and want.round is None
            else None
        )

    def _receive_noted(self, now_s: float, peer: PeerID, noted: Noted) -> Effects:
        want = self._wanted(noted.key, noted.version)
        if want is None or peer != want.place:
            return []
        want.answer_by_s = now_s + self._spec.answer_s
        hint = noted.meeting
        if hint == peer or hint in want.excluded or want.hints >= _HINTS_MAX:
            return []
        if not self._is_better(hint, want.place, want):
            return []
        want.hints += 1
        return self._go_to(now_s, want, hint)

    def _sent_away(self, now_s: float, peer: PeerID, message: Late | Alone, why: str) -> Effects:
        """Abort the round if its rendezvous peer has no group for us. Other senders are ignored."""
        want = self._wants.get(message.key)
        if want is None or want.join.version != message.version:
            return []
        agreed = want.round
        if agreed is not None and agreed.begun_s is not None:
            return []
        place = want.place if agreed is None else agreed.meeting
        return self._abort(now_s, want, why) if peer == place else []

    def _receive_come(self, now_s: float, peer: PeerID, come: Come) -> Effects:
        self._state(come.key, peer, come.version)
        mine = self._versions.get(come.key)
        ended = mine == come.version and self._has_left_behind(come.key, peer)
        if mine is not None and (mine > come.version or ended):
            return [Send(peer, Late(come.key, come.version, mine))]
        want = self._wanted(come.key, come.version)
        if want is None or peer in want.asked:
            return []
        if self._is_better(peer, want.place, want):
            return self._go_to(now_s, want, peer)
        if self.contacts.named(peer):
            self._called_to(now_s, want, peer)
        return []

    def _has_left_behind(self, key: str, peer: PeerID) -> bool:
        """Tell whether our latest round has ended, or has started without this peer."""
        if key not in self._wants:
            return True
        round_ = self._wants[key].round
        if round_ is None or round_.begun_s is None:
            return False
        return all(member.peer != peer for member in round_.form.members)

    def _called_to(self, now_s: float, want: _Want, place: PeerID) -> None:
        """Record that others have joined at a lower-ranked rendezvous peer."""
        want.callers.add(place)
        want.ask_at_s = min(want.ask_at_s, now_s + self._spec.gather_floor_s / 2)

    def _receive_form(self, now_s: float, peer: PeerID, form: Form) -> Effects:
        round_id = round_id_of(form, peer)
        want = self._wants.get(form.key)
        if want is None or want.join.version != form.version:
            return [Send(peer, Decline(round_id))]
        if not self._is_sound(form):
            return [Blame(peer, "formed an invalid group")]
        if peer not in want.asked or not self._is_ours(form, want.join):
            # This is unsolicited, or answers a Join from before a restart. Both look the same.
            self._account(form.key).invitations_refused += 1
            return [Send(peer, Decline(round_id))]
        agreed = want.round
        if agreed is not None and agreed.round_id == round_id:
            return agreed.agree() if agreed.begun_s is None else []
        if agreed is not None and (agreed.begun_s is not None or agreed.meeting != peer):
            return [Send(peer, Decline(round_id))]
        if want.formed_s == 0.0:
            want.formed_s = now_s
        want.round = Round(
            now_s,
            self._own,
            self._spec,
            form,
            peer,
            round_id,
            limit_s=self._limit_s(form.key),
            apart=self._pair_failures.apart,
            refused=[m.peer for m in form.members if m.bandwidth > self._bandwidth_max],
            doubted=[m.peer for m in form.members if self.caution[form.key].doubts(m.peer)],
        )
        spread_s = min(form.spread_s, self._spec.gather_ceiling_s)
        if peer != self._own:
            self._rendezvous.learn_spread(form.key, spread_s)
        return want.round.agree()

    def _is_sound(self, form: Form) -> bool:
        """Tell whether a group is sorted, within the size limit, and has valid weights."""
        peers = [member.peer for member in form.members]
        weights = [member.weight for member in form.members]
        return (
            peers == sorted({*peers})
            and len(peers) <= self._spec.group_max + 1
            and all(0 < weight <= self._spec.weight_max for weight in weights)
        )

    def _is_ours(self, form: Form, join: Join) -> bool:
        """Tell whether the group lists this peer exactly as in its Join."""
        own = Member(self._own, join.weight, join.bandwidth, join.note)
        return form.layout == join.layout and own in form.members

    def _lag_s(self, awaited: Collection[PeerID]) -> float:
        """A member that waits for the mean of one key may be late under any other."""
        return max((round_.lag_s(awaited) for round_ in self._committed.values()), default=0.0)

    def _limit_s(self, key: str) -> float:
        spec = self._spec
        usual_s = self._usual_s.get(key, self._expected_s)
        return min(max(_PATIENCE * usual_s, spec.exchange_floor_s), self._ceiling_s[key])

    # --- timeouts and ending ---

    def _lose(self, now_s: float, peer: PeerID) -> Effects:
        self.contacts.down(now_s, peer)
        effects: Effects = [*self._rendezvous.lose(now_s, peer)]
        for want in list(self._wants.values()):
            if want.round is not None:
                effects += want.round.lose(now_s, peer)
            elif want.place == peer:
                effects += self._pass_over(now_s, want)
        return effects

    def _pass_over(self, now_s: float, want: _Want) -> Effects:
        """Skip an unresponsive rendezvous peer and try the next. A peer never skips itself."""
        if want.place != self._own:
            want.excluded.add(want.place)
        return self._go_to(now_s, want, self._place(now_s, want))

    def _tick(self, now_s: float) -> Effects:
        effects: Effects = [*self._rendezvous.tick(now_s)]
        for want in list(self._wants.values()):
            if want.round is not None:
                effects += want.round.tick(now_s)
            elif now_s >= min(want.answer_by_s, want.leave_by_s):
                effects += self._pass_over(now_s, want)
            elif now_s >= want.ask_at_s:
                effects += [*self._ask(now_s, want), *self._look_if_alone(now_s)]
        for round_id, ended in list(self._ended.items()):
            if now_s >= ended.until_s:
                effects += self._forget(round_id)
        return effects

    def _end_rounds(self, now_s: float) -> Effects:
        """Report the rounds that have ended, and forget those whose mean all members hold."""
        effects: Effects = []
        for want in list(self._wants.values()):
            round_ = want.round
            if round_ is not None and round_.committed_s is not None:
                self._committed[want.join.key] = round_
            if round_ is not None and round_.over:
                effects += self._end(now_s, want, round_)
        for round_id, ended in list(self._ended.items()):
            if ended.round.finished is not None and ended.round.all_hold:
                effects += self._forget(round_id)
        return effects

    def _end(self, now_s: float, want: _Want, round_: Round) -> Effects:
        key = want.join.key
        version = want.join.version
        result = round_.finished
        if result is None:
            return self._give_up(now_s, want, round_)
        assert round_.begun_s is not None
        del self._wants[key]
        self._begun[key] = version
        phases = Phases(
            want.formed_s - want.since_s, round_.begun_s - want.formed_s, now_s - round_.begun_s
        )
        self._learn_usual(key, now_s - round_.entered_s)
        exchanged = [member.peer for member in round_.members_of(result.group)]
        self._pair_failures.learn(exchanged if self._own in exchanged else (), round_.troubled)
        self._account(key).finished(now_s)
        self.caution[key].finished(round_.departed)
        done = RoundFinished(
            round_.round_id,
            key,
            version,
            result.exchange,
            round_.members_of(result.group),
            round_.left_out,
            round_.attempts,
            phases,
            round_.departed,
        )
        return [done, *self._keep(now_s, round_)]

    def _give_up(self, now_s: float, want: _Want, round_: Round) -> Effects:
        """Look for another group if the round never started. Otherwise abort this version."""
        effects = self._keep(now_s, round_)
        if round_.begun_s is None:
            want.round = None
            want.formed_s = 0.0
            want.place = round_.meeting
            return [*effects, *self._pass_over(now_s, want)]
        self._pair_failures.try_again()
        key = want.join.key
        self._usual_s[key] = min(2 * self._limit_s(key) / _PATIENCE, self._ceiling_s[key])
        assert round_.given_up is not None
        return [*effects, *self._abort(now_s, want, round_.given_up)]

    def _learn_usual(self, key: str, seconds: float) -> None:
        usual_s = self._usual_s.get(key, seconds)
        self._usual_s[key] = usual_s + _USUAL_SHARE * (seconds - usual_s)

    def _keep(self, now_s: float, round_: Round) -> Effects:
        """Keep an ended round for a while, to answer slower members."""
        linger_s = round_.limit_s + 4 * self._spec.answer_s
        self._ended[round_.round_id] = _Ended(round_, now_s + linger_s)
        of_key = [i for i, e in self._ended.items() if e.round.form.key == round_.form.key]
        return [effect for old in of_key[:-_ENDED_MAX] for effect in self._forget(old)]

    def _forget(self, round_id: bytes) -> Effects:
        del self._ended[round_id]
        return [ForgetRound(round_id)]

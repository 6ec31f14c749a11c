"""The core that audits verified rounds, to detect members that submit work they did not compute.

Once the mean of an exchange is agreed on:
  1. Members reveal their committed secrets, with the commitments and sums they received, which
     exposes equivocation. The secrets select a few validators and their targets (`selection`).
  2. A validator that gets a different result accuses its target and names a submitted chunk.
  3. Every judge (a member past `probation`) recomputes that work and signs a verdict. A majority of
     the judges in both the exchange and the run decides, and its signatures are evidence against the
     accused or the false accuser. A judge acquits only after comparing the whole work: otherwise an
     accomplice could obtain an acquittal by naming a correct chunk.
  4. After a conviction, every member checks one other in the newest exchange, since attackers rarely
     act alone. So too in a run's first exchanges, where all work counts and cheating does most harm.
     Whoever checked a convicted member takes over its check, which it may have skipped for an accomplice.
  5. In the last exchange, each judge is checked by enough others that one of them is honest.

A slow, absent or badly connected member gets no verdict, so it is never convicted. A member that
prevents a check is only suspended (`suspensions`).

| exchange | kept |
|---|---|
| new | until all secrets have arrived, the next exchange commits, or `REVEAL_S` has passed |
| validators selected | for `KEPT_MAX` further exchanges |
| accused | until a majority has decided, or `CASE_S` has passed |

Invariant: while most judges are honest and compute the same results, no verdict convicts an honest
member. An accusation only opens a case. Deciding it takes signed verdicts from more than half of
the judges, and so from at least one honest judge that has recomputed the work. The threshold counts
the judges of the exchange or of the run, whichever are more, so attackers gain nothing by filling a
small group. A judge has one vote per case, and a case that expires has no verdict. The converse is
only probable: false work is found only if it is checked.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias, assert_never

from murmura.protocols.core import Blame, Received, Send, Tick
from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.verification.events import (
    AuditEffect,
    AuditEvent,
    Check,
    Checked,
    ForgetPlace,
    Found,
    MeanAgreed,
    RoundEntered,
)
from murmura.protocols.verification.evidence import (
    GUILTY,
    INNOCENT,
    Charge,
    Contradiction,
    Judgement,
    Vote,
    charge_subject,
    verdict_subject,
)
from murmura.protocols.verification.messages import Accusation, Cast, Reveal, Verdict, sum_subject
from murmura.protocols.verification.selection import draw_order, draw_pairs, next_in
from murmura.protocols.verification.statements import SignedStatement, digest, is_signed, sign
from murmura.protocols.verification.suspensions import Suspensions
from murmura.protocols.wire.ports import Signer, VerifySignature

REVEAL_S: Final = 10.0
REPEAT_S: Final = 4.0
"""Interval at which casts are repeated, in case one is lost."""
CASE_S: Final = 180.0
"""Time allowed for a majority of the members to recompute one member's work."""
KEPT_MAX: Final = 4
SILENT_ROUNDS: Final = 100
EARLY_MAX: Final = 128
"""Maximum number of secrets buffered before the mean is agreed on, one per member."""

Effects: TypeAlias = list[AuditEffect]


@dataclass(slots=True)
class _Case:
    """The accusations and verdicts on one member's work."""

    opened_s: float
    accusations: dict[int, Accusation] = field(default_factory=dict)
    verdicts: dict[int, Verdict] = field(default_factory=dict)
    guilty: bool | None = None
    """The majority's verdict."""

    @property
    def decided(self) -> bool:
        return self.guilty is not None


@dataclass(slots=True)
class _Place:
    """The audit state of one committed exchange."""

    agreed: MeanAgreed
    own: int
    reveal: Reveal
    repeat_at_s: float
    secrets: dict[int, bytes] = field(default_factory=dict)
    order: list[int] | None = None
    """The random order of its members, once it is drawn."""
    cases: dict[int, _Case] = field(default_factory=dict)
    said: list[Cast] = field(default_factory=list)
    """Our accusations and verdicts."""
    checked: set[tuple[int, PeerID | None]] = field(default_factory=set)
    """(member, accuser) pairs with a requested check. Each accuser may hold different inputs."""
    settled: set[int] = field(default_factory=set)
    """Members whose work needs no further check."""
    right: set[int] = field(default_factory=set)
    """The settled members whose work was correct."""
    judges: frozenset[int] = field(init=False)

    def __post_init__(self) -> None:
        self.judges = frozenset(range(len(self.agreed.members))) - self.agreed.joiners

    @property
    def name(self) -> bytes:
        return self.reveal.place

    def open_cases(self, now_s: float) -> Iterator[_Case]:
        for case in self.cases.values():
            if not case.decided and now_s < case.opened_s + CASE_S:
                yield case

    def convicted(self) -> Iterator[PeerID]:
        """Yield the members that submitted false work or accused falsely."""
        for accused, case in self.cases.items():
            if case.decided:
                offenders = [accused] if case.guilty else case.accusations
                yield from (self.agreed.members[index] for index in offenders)


class Audit:
    """Audits all exchanges of one peer.

    Args:
      validators: the number selected in each exchange.
    """

    def __init__(
        self, run: RunID, signer: Signer, verify: VerifySignature, *, validators: int = 1
    ) -> None:
        self._run = run
        self._signer = signer
        self._verify = verify
        self._validators = validators
        self._places: dict[bytes, _Place] = {}
        self._silent: dict[PeerID, int] = {}
        """For each peer that withheld a secret, the rounds left in which its secrets are ignored."""
        self._early: dict[PeerID, Reveal] = {}
        """Each peer's newest reveal for an exchange that has not committed here yet."""
        self._waiting: deque[Check] = deque()
        self._checking: Check | None = None
        self._target: PeerID | None = None
        """The judge that is being checked; its exchange may be forgotten before the check ends."""
        self.suspended = Suspensions()
        self.checks = 0
        """The number of checks of other members' work."""

    @property
    def wake_at_s(self) -> float:
        return min((place.repeat_at_s for place in self._places.values()), default=math.inf)

    def start(self, now_s: float) -> Effects:
        return []

    def handle(self, event: AuditEvent) -> Effects:
        match event:
            case MeanAgreed():
                effects = self._agreed(event)
            case Received(now_s, peer, message):
                effects = self._receive(now_s, peer, message)
            case RoundEntered():
                self.suspended.next_round()
                effects = []
            case Checked():
                effects = self._checked(event)
            case Tick(now_s):
                effects = [e for place in self._places.values() for e in self._tick(now_s, place)]
            case _:
                assert_never(event)
        return [*effects, *self._forget(event.now_s), *self._next_check()]

    # --- secrets, and who checks whom ---

    def _agreed(self, event: MeanAgreed) -> Effects:
        own = event.members.index(self._signer.peer_id)
        name = event.committed[own].commitment.place
        if name in self._places:
            raise LocalProtocolError("an exchange counts once")
        words = tuple(known.word for known in event.committed)
        reveal = Reveal(name, event.secret, words, event.sums)
        for earlier in self._places.values():
            self._draw(earlier)
        place = _Place(event, own, reveal, event.now_s + REPEAT_S, {own: event.secret})
        self._places[name] = place
        effects = self._cast(place, [reveal])
        for sender, peer in enumerate(event.members):
            early = self._early.pop(peer, None)
            if early is not None and early.place == name:
                effects += self._receive_reveal(place, sender, early)
        return effects

    def _say(self, now_s: float, place: _Place, message: Cast) -> Effects:
        """Cast to all members, and again while the case is open."""
        place.said.append(message)
        place.repeat_at_s = min(place.repeat_at_s, now_s + REPEAT_S)
        return self._cast(place, [message])

    def _cast(self, place: _Place, messages: Sequence[Cast]) -> Effects:
        others = [peer for peer in place.agreed.members if peer != self._signer.peer_id]
        return [Send(peer, message) for message in messages for peer in others]

    def _receive(self, now_s: float, peer: PeerID, message: Cast) -> Effects:
        place = self._places.get(message.place)
        if place is None:  # already forgotten here, or not agreed on yet
            if isinstance(message, Reveal):
                self._early.pop(peer, None)
                self._early[peer] = message
            if len(self._early) > EARLY_MAX:
                del self._early[next(iter(self._early))]
            return []
        if peer not in place.agreed.members:
            return [Blame(peer, "refers to an exchange that it was not in")]
        sender = place.agreed.members.index(peer)
        match message:
            case Reveal():
                return self._receive_reveal(place, sender, message)
            case Accusation():
                return self._receive_accusation(now_s, place, sender, message)
            case Verdict():
                return self._receive_verdict(now_s, place, sender, message)
            case _:
                assert_never(message)

    def _receive_reveal(self, place: _Place, sender: int, reveal: Reveal) -> Effects:
        members = place.agreed.members
        known = place.reveal.words
        if sender in place.secrets:
            return []
        hidden = place.agreed.committed[sender].commitment.secret
        if digest(reveal.secret) != hidden or len(reveal.words) != len(members):
            return [Blame(members[sender], "reveals data that does not match its commitment")]
        place.secrets[sender] = reveal.secret
        effects: Effects = []
        for peer, ours, theirs in zip(members, known, reveal.words, strict=True):
            effects += self._compare(members[sender], peer, place.name, ours, theirs)
        sums = {summed.member: summed.word for summed in place.reveal.sums}
        for summed in reveal.sums:
            if summed.member in sums:
                peer = members[summed.member]
                matter = sum_subject(place.name)
                ours = sums[summed.member]
                compared = self._compare(members[sender], peer, matter, ours, summed.word)
                if any(isinstance(effect, Found) for effect in compared):
                    # Judges that hold its other sum would contradict our verdict.
                    place.settled.add(summed.member)
                    place.right.discard(summed.member)
                effects += compared
        if place.judges <= place.secrets.keys():
            self._draw(place)
        return effects

    def _compare(
        self,
        sender: PeerID,
        peer: PeerID,
        matter: bytes,
        ours: SignedStatement,
        theirs: SignedStatement,
    ) -> Effects:
        """Compare what a peer signed for us with what it signed for another member."""
        if theirs.said == ours.said:
            return []
        if is_signed(theirs, peer, self._run, matter, self._verify):
            return [Found(Contradiction(peer, matter, ours, theirs))]
        return [Blame(sender, "forwarded an unsigned statement")]

    def _draw(self, place: _Place) -> None:
        """Select the validators without waiting for further secrets."""
        if place.order is not None:
            return
        members = place.agreed.members
        judges = place.judges
        secrets = {i: secret for i, secret in place.secrets.items() if i in judges}
        counted = [s for i, s in secrets.items() if members[i] not in self._silent]
        place.order = draw_order(counted, members)
        silent = judges - secrets.keys()
        self._silent = {peer: left - 1 for peer, left in self._silent.items() if left > 1}
        self._silent |= dict.fromkeys((members[index] for index in silent), SILENT_ROUNDS)
        for index in sorted(judges):
            if place.own in judges and self.suspended.take_recheck(members[index]):
                self._want_check(place, index)
        if place.agreed.last:
            self._check_next(place, place.order, count=(len(judges) - 1) // 2)
            for kept, order in self._drawn():
                self._check_next(kept, order)
            return
        if place.agreed.young:
            self._check_next(place, place.order)
            return
        pairs = draw_pairs(
            place.order, silent, validators=self._validators, joiners=place.agreed.joiners
        )
        if place.own in pairs:
            self._want_check(place, pairs[place.own])

    # --- checks ---

    def _want_check(
        self, place: _Place, member: int, chunk: int | None = None, witness: PeerID | None = None
    ) -> None:
        if member != place.own and (member, witness) not in place.checked:
            place.checked.add((member, witness))
            self._waiting.append(Check(place.name, member, chunk, witness, whole=True))

    def _next_check(self) -> Effects:
        while self._checking is None and self._waiting:
            check = self._waiting.popleft()
            place = self._places.get(check.place)
            if place is not None and check.member not in place.settled:
                self._checking = check
                is_judge = check.member in place.judges
                self._target = place.agreed.members[check.member] if is_judge else None
                self.checks += 1
                return [check]
        return []

    def _checked(self, event: Checked) -> Effects:
        check = self._checking
        self._checking = None
        if check is None or (check.place, check.member) != (event.place, event.member):
            raise LocalProtocolError("this check was not requested")
        place = self._places.get(event.place)
        member = event.member
        unprovable = event.outcome == "withheld" or (event.outcome == "wrong" and place is None)
        if unprovable and self._target is not None:
            self.suspended.suspend(self._target)
        if place is None or member in place.settled:
            return []
        if event.outcome == "unknown":  # it cost nothing, so a repeated accusation is tried again
            place.checked.discard((member, check.witness))
        if event.outcome not in ("right", "wrong"):
            return []
        place.settled.add(member)
        if event.outcome == "wrong":
            # Accuse it even if another has: that accuser may withhold the wrong chunk from others.
            accusation = self._accuse(event.now_s, place, member, event.chunk)
            return [*accusation, *self._judge(event.now_s, place, member, guilty=True)]
        place.right.add(member)
        if member in place.cases and place.cases[member].accusations:
            return self._judge(event.now_s, place, member, guilty=False)
        return []

    def _accuse(self, now_s: float, place: _Place, member: int, chunk: int) -> Effects:
        said = place.reveal.words[member].said
        word = sign(self._signer, self._run, charge_subject(said), digest(chunk))
        accusation = Accusation(place.name, member, said, chunk, word.signature)
        self._case(now_s, place, member).accusations[place.own] = accusation
        return self._say(now_s, place, accusation)

    def _judge(self, now_s: float, place: _Place, member: int, *, guilty: bool) -> Effects:
        """Cast our verdict, and decide the case if that completes a majority."""
        said = place.reveal.words[member].said
        word = sign(self._signer, self._run, verdict_subject(said), GUILTY if guilty else INNOCENT)
        verdict = Verdict(place.name, member, said, guilty, word.signature)
        case = self._case(now_s, place, member)
        case.verdicts[place.own] = verdict
        # If the case is decided, our vote strengthens the evidence for peers that know more judges.
        more = self._evidence(place, member) if case.guilty is guilty else []
        return [*self._say(now_s, place, verdict), *more, *self._decide(place, member)]

    def _case(self, now_s: float, place: _Place, member: int) -> _Case:
        return place.cases.setdefault(member, _Case(now_s))

    # --- accusations and verdicts ---

    def _receive_accusation(
        self, now_s: float, place: _Place, sender: int, accusation: Accusation
    ) -> Effects:
        members = place.agreed.members
        accused = accusation.accused
        if sender not in place.judges:
            return []
        if accused >= len(members) or accused == sender:
            return [Blame(members[sender], "sent an accusation against itself or a non-member")]
        said = place.reveal.words[accused].said
        if accusation.said != said:
            return []  # the accused signed two commitments; the reveals will prove it
        word = SignedStatement(digest(accusation.chunk), accusation.signature)
        if not is_signed(word, members[sender], self._run, charge_subject(said), self._verify):
            return [Blame(members[sender], "sent an unsigned accusation")]
        case = self._case(now_s, place, accused)
        case.accusations.setdefault(sender, accusation)
        if place.own in place.judges - case.verdicts.keys():
            if accused in place.right or accused == place.own:
                return self._judge(now_s, place, accused, guilty=False)
            self._want_check(place, accused, accusation.chunk, members[sender])
        return self._decide(place, accused)

    def _receive_verdict(
        self, now_s: float, place: _Place, sender: int, verdict: Verdict
    ) -> Effects:
        members = place.agreed.members
        accused = verdict.accused
        if sender not in place.judges:
            return []
        if accused >= len(members) or (accused == sender and verdict.guilty):
            return [Blame(members[sender], "sent a verdict against itself or a non-member")]
        said = place.reveal.words[accused].said
        case = self._case(now_s, place, accused)
        known = case.verdicts.get(sender)
        if known == verdict or verdict.said != said:
            return []
        matter = verdict_subject(said)
        word = _word_of(verdict)
        if not is_signed(word, members[sender], self._run, matter, self._verify):
            return [Blame(members[sender], "sent an unsigned verdict")]
        if known is not None:
            return [Found(Contradiction(members[sender], matter, _word_of(known), word))]
        case.verdicts[sender] = verdict
        return self._decide(place, accused)

    def _decide(self, place: _Place, accused: int) -> Effects:
        """Produce evidence once a majority agrees."""
        case = place.cases[accused]
        agreed = place.agreed
        everybody = max(len(place.judges), agreed.judges)
        for guilty in (True, False):
            votes = sum(verdict.guilty is guilty for verdict in case.verdicts.values())
            if case.decided or 2 * votes <= everybody:
                continue
            if not guilty and not case.accusations:
                continue  # the accusation is still in flight
            case.guilty = guilty
            return [*self._evidence(place, accused), *self._check_everybody()]
        return []

    def _evidence(self, place: _Place, accused: int) -> Effects:
        """Return the proof of the decision, with all signatures received so far."""
        case = place.cases[accused]
        agreed = place.agreed
        votes = tuple(
            Vote(member, verdict.signature)
            for member, verdict in sorted(case.verdicts.items())
            if verdict.guilty is case.guilty
        )
        charges: list[Charge | None] = [None]
        if not case.guilty:
            charges = [
                Charge(accuser, digest(accusation.chunk), accusation.signature)
                for accuser, accusation in sorted(case.accusations.items())
            ]
        committed = agreed.committed[accused]
        return [Found(Judgement(accused, committed, agreed.members, votes, c)) for c in charges]

    def _check_everybody(self) -> Effects:
        """After a conviction, check one member in the newest exchange whose order is drawn."""
        for place, order in self._drawn()[-1:]:
            self._check_next(place, order)
        return []

    def _drawn(self) -> list[tuple[_Place, list[int]]]:
        return [(place, place.order) for place in self._places.values() if place.order is not None]

    def _check_next(self, place: _Place, order: Sequence[int], *, count: int = 1) -> None:
        """Recompute the work of the judges that follow us, except those already convicted."""
        convicted = {peer for kept in self._places.values() for peer in kept.convicted()}
        members = place.agreed.members
        judges = [i for i in order if i in place.judges and members[i] not in convicted]
        if place.own in judges:
            member = place.own
            for _ in range(count):
                member = next_in(judges, member)
                self._want_check(place, member)

    # --- time ---

    def _tick(self, now_s: float, place: _Place) -> Effects:
        if now_s < place.repeat_at_s:
            return []
        place.repeat_at_s = now_s + REPEAT_S
        if now_s < place.agreed.now_s + REVEAL_S:
            return self._cast(place, [place.reveal, *place.said])
        self._draw(place)
        if any(place.open_cases(now_s)):
            return self._cast(place, place.said)
        place.repeat_at_s = math.inf
        return []

    def _forget(self, now_s: float) -> Effects:
        """Drop all exchanges except the newest and those with an open accusation."""
        old = [
            name
            for name, place in list(self._places.items())[:-KEPT_MAX]
            if not any(place.open_cases(now_s))
        ]
        for name in old:
            del self._places[name]
        return [ForgetPlace(name) for name in old]


def _word_of(verdict: Verdict) -> SignedStatement:
    return SignedStatement(GUILTY if verdict.guilty else INNOCENT, verdict.signature)

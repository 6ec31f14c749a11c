"""Mistakes in the cores of verified rounds that a hurried change could bring in, each with the checker that catches it."""

from __future__ import annotations

import dataclasses
from typing import Any, Final

from murmura.protocols.core import Blame
from murmura.protocols.verification import audit
from murmura.protocols.verification.audit import Audit
from murmura.protocols.verification.events import Check, Found
from murmura.protocols.verification.evidence import Judgement
from murmura.protocols.verification.selection import draw_pairs
from murmura.protocols.verification.suspensions import Suspensions
from tests.sim.engine.subject import Planted
from tests.sim.verification.checkers import (
    Bounded,
    CheckedOnce,
    LiarsAreFound,
    NobodyHonestBlamed,
    OnlyLiarsBanned,
    ProofHolds,
)

# --- replacements; each is the original with one thing wrong ---


def _believe(self: Audit, now_s: float, place: Any, sender: int, accusation: Any) -> Any:
    """An accusation is taken for the truth."""
    effects = _receive_accusation(self, now_s, place, sender, accusation)
    case = place.cases.get(accusation.accused)
    if case is None or place.own in case.verdicts or accusation.accused == place.own:
        return effects
    return [*effects, *self._judge(now_s, place, accusation.accused, guilty=True)]


def _decide_by_half(self: Audit, place: Any, accused: int) -> Any:
    """One vote less than half of the members is enough."""
    members = place.agreed.members
    object.__setattr__(place.agreed, "members", members[: max(1, len(members) // 2 - 1)])
    try:
        return _decide(self, place, accused)
    finally:
        object.__setattr__(place.agreed, "members", members)


def _any_signature(*args: Any) -> bool:
    """Signatures are not looked at."""
    return True


def _check_again(self: Audit, place: Any, member: int, *args: Any) -> None:
    """Each accusation has the work recomputed."""
    place.checked.clear()
    place.settled.discard(member)
    _want_check(self, place, member, *args)


def _look_again(self: Audit) -> Any:
    """Each liar that is found has everybody look at the same work once more."""
    for place in self._places.values():
        place.checked.clear()
        place.settled.clear()
    return _check_everybody(self)


def _keep_all(self: Audit, now_s: float) -> Any:
    """No exchange is ever forgotten."""
    return []


def _blame_repeats(self: Audit, place: Any, sender: int, reveal: Any) -> Any:
    """Who says a thing twice is blamed."""
    if sender in place.secrets:
        return [Blame(place.agreed.members[sender], "again")]
    return _receive_reveal(self, place, sender, reveal)


def _draw_nobody(*args: Any, **named: Any) -> dict[int, int]:
    """Nobody is a validator."""
    return {}


def _look_away(self: Audit, place: Any, sender: int, reveal: Any) -> Any:
    """Commitments that others were given are not compared."""
    effects = _receive_reveal(self, place, sender, reveal)
    return [effect for effect in effects if isinstance(effect, Blame | Check)]


def _wait_for_all(self: Audit, place: Any) -> Any:
    """Nothing is drawn before the last secret is here."""
    if len(place.secrets) == len(place.agreed.members):
        _draw(self, place)


def _accuse_when_unsure(self: Audit, event: Any) -> Any:
    """Work that could not be recomputed is taken for false."""
    if event.outcome == "unknown":
        event = dataclasses.replace(event, outcome="wrong")
    return _checked(self, event)


def _decide_by_exactly_half(self: Audit, place: Any, accused: int) -> Any:
    """Half of the members are enough."""
    members = place.agreed.members
    object.__setattr__(place.agreed, "members", members[:-1])
    try:
        return _decide(self, place, accused)
    finally:
        object.__setattr__(place.agreed, "members", members)


def _convict_the_cleared(self: Audit, place: Any, accused: int) -> Any:
    """Whom the members have found not guilty is convicted."""
    effects = _decide(self, place, accused)
    return [_without_charge(effect) for effect in effects]


def _without_charge(effect: Any) -> Any:
    evidence = getattr(effect, "evidence", None)
    if not isinstance(evidence, Judgement):
        return effect
    return Found(dataclasses.replace(evidence, charge=None))


def _blame_other_words(self: Audit, now_s: float, place: Any, sender: int, verdict: Any) -> Any:
    """Who was given another commitment of a liar is taken for one, too."""
    if verdict.accused < len(place.reveal.words):
        said = place.reveal.words[verdict.accused].said
        if verdict.said != said:
            return [Blame(place.agreed.members[sender], "judges something else")]
    return _receive_verdict(self, now_s, place, sender, verdict)


def _count_twice(self: Audit, place: Any, accused: int) -> Any:
    """A member that repeats its verdict has two votes."""
    verdicts = place.cases[accused].verdicts
    once = dict(verdicts)
    verdicts |= {member + 100: verdict for member, verdict in once.items()}
    try:
        return [_as_said(effect) for effect in _decide(self, place, accused)]
    finally:
        place.cases[accused].verdicts = once


def _as_said(effect: Any) -> Any:
    evidence = getattr(effect, "evidence", None)
    if not isinstance(evidence, Judgement):
        return effect
    votes = tuple(dataclasses.replace(vote, member=vote.member % 100) for vote in evidence.votes)
    return Found(dataclasses.replace(evidence, votes=votes))


def _all_judge(self: Any) -> None:
    """Whoever is in an exchange judges the others."""
    self.judges = frozenset(range(len(self.agreed.members)))


def _spare_newcomers(*args: Any, joiners: Any, **named: Any) -> dict[int, int]:
    """Nobody looks at the work of a newcomer."""
    pairs = draw_pairs(*args, joiners=joiners, **named)
    return {validator: target for validator, target in pairs.items() if target not in joiners}


def _check_one_chunk(*args: Any, whole: bool) -> Check:
    """A judge compares only the chunk that the accuser names."""
    return Check(*args)


def _never_suspend(self: Suspensions, peer: Any) -> None:
    """Withholding has no consequence."""


_checked, _receive_verdict = Audit._checked, Audit._receive_verdict
_check_everybody = Audit._check_everybody
_receive_accusation, _receive_reveal = Audit._receive_accusation, Audit._receive_reveal
_decide, _draw, _want_check = Audit._decide, Audit._draw, Audit._want_check

SUITE: Final = (
    Planted("an accusation is believed", OnlyLiarsBanned, ((Audit, "_receive_accusation", _believe),), 7),
    Planted("one correct chunk acquits", OnlyLiarsBanned, ((audit, "Check", _check_one_chunk),), 45),
    Planted("withholding has no consequence", LiarsAreFound, ((Suspensions, "suspend", _never_suspend),), 3),
    Planted("fewer than half decide", ProofHolds, ((Audit, "_decide", _decide_by_half),)),
    Planted("half of the members decide", ProofHolds, ((Audit, "_decide", _decide_by_exactly_half),)),
    Planted("who is cleared is convicted", ProofHolds, ((Audit, "_decide", _convict_the_cleared),), 10),
    Planted("what cannot be recomputed is false", OnlyLiarsBanned, ((Audit, "_checked", _accuse_when_unsure),), 7),
    Planted("a repeated verdict counts twice", ProofHolds, ((Audit, "_decide", _count_twice),)),
    Planted("who knows another commitment is blamed", NobodyHonestBlamed,
            ((Audit, "_receive_verdict", _blame_other_words),)),
    Planted("signatures are not looked at", ProofHolds, ((audit, "is_signed", _any_signature),)),
    Planted("work is recomputed for each accusation", CheckedOnce, ((Audit, "_want_check", _check_again),)),
    Planted("all look again for each liar", CheckedOnce, ((Audit, "_check_everybody", _look_again),)),
    Planted("no exchange is forgotten", Bounded, ((Audit, "_forget", _keep_all),)),
    Planted("who repeats itself is blamed", NobodyHonestBlamed, ((Audit, "_receive_reveal", _blame_repeats),)),
    Planted("newcomers judge", ProofHolds, ((audit._Place, "__post_init__", _all_judge),), 13),
    Planted("newcomers are not checked", LiarsAreFound, ((audit, "draw_pairs", _spare_newcomers),)),
    Planted("nobody is a validator", LiarsAreFound, ((audit, "draw_pairs", _draw_nobody),)),
    Planted("two commitments of one member are not compared", LiarsAreFound,
            ((Audit, "_receive_reveal", _look_away),), 9),
    Planted("the draw waits for every secret", LiarsAreFound, ((Audit, "_draw", _wait_for_all),), 33),
)  # fmt: skip

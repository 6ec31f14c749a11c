"""What verified rounds promise, one class each."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from murmura.protocols.core import Blame
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.verification.audit import KEPT_MAX
from murmura.protocols.verification.events import Check, Checked, Found
from murmura.protocols.verification.evidence import Judgement, encode_evidence, examine_untrusted
from tests.sim.engine import checker
from tests.sim.engine.checker import on
from tests.sim.verification.exchange import RUN, verify

if TYPE_CHECKING:
    from tests.sim.verification.peer import AuditingPeer
    from tests.sim.verification.world import VerificationWorld

_ACCUSED_MAX: Final = 60
"""Exchanges in which somebody is accused last three minutes: at the fastest pace there are so many."""


@dataclass(frozen=True, slots=True)
class Banned:
    """Noted by the world: evidence has come to a peer."""

    liar: PeerID
    reason: str


class OnlyLiarsBanned(checker.Checker):
    """Nobody honest is banned, however slow it is, whatever it misses, and whoever speaks against it."""

    promise = "only liars are banned"

    @on(Banned)
    def banned(self, peer: AuditingPeer, note: Banned) -> None:
        if note.liar not in self.world.liars:
            raise self.broken(f"{note.liar!r} is banned: {note.reason}")


class ProofHolds(checker.Checker):
    """What a member calls evidence convinces whoever knows nothing but whose verdicts count."""

    promise = "a proof holds"

    @on(Found)
    def found(self, peer: AuditingPeer, effect: Found) -> None:
        try:
            proven = examine_untrusted(encode_evidence(effect.evidence), RUN, verify)
        except RemoteProtocolError as error:
            raise self.broken(f"{peer.name}: {error.reason}") from error
        if isinstance(effect.evidence, Judgement):
            judges = set(effect.evidence.members) - self.world.joiners
            if not proven.binds(judges):
                raise self.broken(f"{peer.name}: {len(proven.voters)} of {len(judges)} have judged")


class CheckedOnce(checker.Checker):
    """Recomputing is dear: nobody does it twice for one piece of work, once it has the outcome."""

    promise = "checked once"

    def __init__(self, world: VerificationWorld) -> None:
        super().__init__(world)
        self._known: set[Any] = set()
        self._witness: dict[PeerID, PeerID | None] = {}

    @on(Check)
    def check(self, peer: AuditingPeer, effect: Check) -> None:
        work = peer.peer_id, peer.lifecycle, effect.place, effect.member
        self._witness[peer.peer_id] = effect.witness
        if work in self._known or (work, effect.witness) in self._known:
            raise self.broken(f"{peer.name} recomputes the work of member {effect.member} again")

    @on(Checked)
    def checked(self, peer: AuditingPeer, event: Checked) -> None:
        work = peer.peer_id, peer.lifecycle, event.place, event.member
        if event.outcome in ("right", "wrong"):
            self._known.add(work)
        elif event.outcome != "unknown":  # only another accuser can supply what was missing
            self._known.add((work, self._witness[peer.peer_id]))


class Bounded(checker.Checker):
    """What is kept follows the newest exchanges, and those in which somebody is accused."""

    promise = "bounded"

    def looked(self) -> None:
        for peer in self.world.peers.values():
            if not peer.up:
                continue
            places = peer.core._places.values()
            quiet = [place for place in places if not place.cases]
            if len(quiet) > KEPT_MAX or len(places) > _ACCUSED_MAX + KEPT_MAX:
                raise self.broken(f"{peer.name} keeps {len(quiet)} of {len(places)} for nothing")


class NobodyHonestBlamed(checker.Checker):
    """Only those that lie are blamed."""

    promise = "nobody honest is blamed"

    @on(Blame)
    def blames(self, peer: AuditingPeer, effect: Blame) -> None:
        if effect.peer not in self.world.liars:
            raise self.broken(f"{peer.name} blames {effect.peer!r}: {effect.reason}")


class LiarsAreFound(checker.Progress):
    """Once faults end, whoever goes on handing in false work, or commits twice, is banned by everybody.

    One that withholds the proof is left out of exchanges instead.
    """

    promise = "liars are found"


ALL: tuple[type[checker.Checker], ...] = (
    OnlyLiarsBanned,
    ProofHolds,
    CheckedOnce,
    Bounded,
    NobodyHonestBlamed,
    LiarsAreFound,
)

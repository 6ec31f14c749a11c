"""One simulated member of a verified run: the real core, and a few lines in place of vectors and recomputing."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from murmura.protocols.core import Received, Send
from murmura.protocols.ids import PeerID
from murmura.protocols.verification.audit import Audit
from murmura.protocols.verification.events import (
    Check,
    Checked,
    ForgetPlace,
    Found,
    MeanAgreed,
    Outcome,
    RoundEntered,
)
from murmura.protocols.verification.messages import Reveal, Verdict
from tests.sim.engine.peer import SimPeer
from tests.sim.verification.exchange import RUN, Exchange, SimSigner, verify
from tests.sim.verification.liar import DECOYS, WITHHOLDS, babble, contradiction_of, decoy

if TYPE_CHECKING:
    from tests.sim.verification.world import VerificationWorld

STRANGER: Final = PeerID(b"liar0000")
"""Speaks of what it has nothing to do with."""
_YOUNG: Final = 2
"""Exchanges in which everybody checks somebody."""
_CHECK_S: Final = 3.0
_DECOY_S: Final = 1.5
"""By then all members know the exchange, and no validator has finished."""


class AuditingPeer(SimPeer):
    """A node that has exchanges, and looks into them."""

    world: VerificationWorld

    def __init__(self, world: VerificationWorld, peer_id: PeerID) -> None:
        super().__init__(world, peer_id)
        self.lies: frozenset[str] = frozenset()
        """Names in `liar.LIES`."""
        self.checking: tuple[bytes, int] | None = None
        self.banned: set[PeerID] = set()
        """On the disk: it outlives the process."""

    def boot(self, saved: None) -> None:
        self.exchanges: dict[bytes, Exchange] = {}
        self.core = Audit(RUN, SimSigner(self.peer_id), verify, validators=self.world.validators)
        self.begin(self.core)

    def leave_in_order(self) -> None:
        self.gone()

    def enter_round(self) -> None:
        self.drive(self.core, RoundEntered(self.now_s))

    def agreed(self, exchange: Exchange) -> None:
        """The mean of an exchange that we were in counts."""
        told = exchange.told(self.peer_id)
        self.exchanges[told[0].commitment.place] = exchange
        joiners = frozenset(
            index for index, peer in enumerate(exchange.members) if peer in exchange.joiners
        )
        secret = exchange.secret(self.peer_id)
        self.drive(
            self.core,
            MeanAgreed(
                self.now_s,
                exchange.members,
                told,
                secret,
                joiners=joiners,
                sums=exchange.sums(self.peer_id),
                young=exchange.number <= _YOUNG,
                last=exchange.last,
            ),
        )
        if DECOYS in self.lies:
            self.later(_DECOY_S, self._decoy, exchange)

    def _decoy(self, exchange: Exchange) -> None:
        """The draw is public: if a friend is being checked, tell everybody but its validators."""
        others = [self.world.peers[peer] for peer in exchange.members if peer != self.peer_id]
        for friend in sorted(exchange.false.keys() - {self.peer_id}):
            accusation = decoy(exchange, self.peer_id, friend)
            work = accusation.place, accusation.accused
            unaware = [peer for peer in others if peer.checking != work]
            if unaware != others:
                for peer in unaware:
                    self.world.forge(self.peer_id, peer.peer_id, accusation)

    def take(self, source: PeerID, message: Any) -> None:
        if source not in self.banned:
            self.drive(self.core, Received(self.now_s, source, message))

    def do(self, effect: Any) -> None:
        match effect:
            case Check(place, member):
                self.checking = place, member
                self.later(_CHECK_S * self.slowness, self._check, effect)
            case Found(evidence):
                self.world.proven(evidence)
            case ForgetPlace(place):
                del self.exchanges[place]
            case Send(peer, message):
                self._send(peer, message)
            case _:
                super().do(effect)

    def _send(self, peer: PeerID, message: Any) -> None:
        if "silent" in self.lies and isinstance(message, Reveal):
            return
        if "babbles" in self.lies:
            self._babble(peer, message.place)
        self.world.cast(self, peer, message)
        if "judges twice" in self.lies and isinstance(message, Verdict):
            self.world.forge(self.peer_id, peer, contradiction_of(message, self.peer_id))

    def _babble(self, peer: PeerID, place: bytes) -> None:
        exchange = self.exchanges[place]
        said = [committed.word.said for committed in exchange.told(self.peer_id)]
        message = babble(self.rng, exchange.secret(self.peer_id), place, said)
        self.world.forge(self.rng.choice((self.peer_id, STRANGER)), peer, message)

    # --- recomputing ---

    def _check(self, check: Check) -> None:
        outcome, chunk = self._outcome(check)
        self.report(self._tell, Checked(self.now_s, check.place, check.member, outcome, chunk))

    def _tell(self, checked: Checked) -> None:
        self.drive(self.core, checked)

    def _outcome(self, check: Check) -> tuple[Outcome, int]:
        exchange = self.exchanges.get(check.place)
        if exchange is None:
            return "unknown", 0
        member = exchange.members[check.member]
        false = exchange.false.get(member)
        if "judges falsely" in self.lies:
            return ("right", 0) if member in self.world.liars else ("wrong", check.chunk or 0)
        if check.witness is not None and not self._gets_chunk(check.witness):
            return "unknown", 0
        if self.world.lost_bases and self.rng.random() < self.world.lost_bases:
            return "unknown", 0
        is_wrong = false is not None and (check.whole or check.chunk in (None, false))
        if is_wrong and WITHHOLDS in self.world.peers[member].lies:
            return "withheld", 0
        if not is_wrong and not self._gets_chunk(member):  # an outage looks the same
            return "withheld", 0
        return ("wrong", false or 0) if is_wrong else ("right", 0)

    def _gets_chunk(self, witness: PeerID) -> bool:
        there = self.world.peers[witness]
        return there.up and self.world.network.reaches(self.peer_id, witness)

"""A run of peers that exchange vectors again and again, some of them false; and who is banned for it."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.verification.evidence import Evidence, encode_evidence, examine_untrusted
from tests.sim.engine.checker import Checker
from tests.sim.engine.faults import source
from tests.sim.engine.world import World
from tests.sim.verification.checkers import ALL, Banned
from tests.sim.verification.exchange import CHUNKS, RUN, Exchange, verify
from tests.sim.verification.faults import VerificationFaults
from tests.sim.verification.liar import (
    COMMITS_TWICE,
    DECOYS,
    FALSE_WORK,
    LIES,
    PROVABLE,
    SUMS_TWICE,
    WITHHOLDS,
)
from tests.sim.verification.peer import STRANGER, AuditingPeer

_FALSE_SHARE: Final = 0.7
_SPREAD_S: Final = 0.5
_SUMS_SHARE: Final = 0.2
"""Of the liars."""


class VerificationWorld(World[AuditingPeer]):
    """A world whose peers verify each other's work.

    Args:
      exchange_s: between two exchanges.
    """

    unit = "liars banned"
    faults: VerificationFaults

    def __init__(
        self,
        seed: int,
        peer_count: int,
        faults: VerificationFaults,
        *,
        validators: int = 1,
        exchange_s: float = 8.0,
        delay_s: float = 0.01,
        detailed: bool = False,
        checkers: Sequence[type[Checker]] = ALL,
    ) -> None:
        super().__init__(
            seed,
            faults,
            scale=1.0,
            delay_s=delay_s,
            announce_s=20.0,
            detailed=detailed,
            checkers=checkers,
        )
        self.validators = validators
        self.exchange_s = exchange_s
        self._missed_ends = faults.missed_ends
        self.lost_bases = faults.lost_bases
        self._chance = random.Random(f"exchanges/{seed}")
        self._exchanges = 0
        self.populate(peer_count + faults.identities)
        self.liars.add(STRANGER)
        chosen = source(seed, "who lies")
        new = list(self.peers.values())[peer_count:]
        self.joiners = frozenset(peer.peer_id for peer in new)
        count = min(faults.liars, (peer_count - 1) // 2)
        for peer in [*chosen.sample(list(self.peers.values())[:peer_count], count), *new]:
            peer.lies = frozenset(chosen.sample(LIES, chosen.randint(1, 3)))
            self.liars.add(peer.peer_id)
        summing = source(seed, "who sums twice")
        for peer in self.peers.values():
            if peer.lies and peer.peer_id not in self.joiners and summing.random() < _SUMS_SHARE:
                peer.lies |= {SUMS_TWICE}
        lying = [p for p in self.peers.values() if p.lies and p.peer_id not in self.joiners]
        if faults.withholding and lying:
            lying[0].lies = frozenset({FALSE_WORK, WITHHOLDS})
        if faults.decoys and lying:
            lying[-1].lies |= {DECOYS}
        self._ends = source(seed, "which rounds are last")
        self._last_rounds = faults.last_rounds
        self._left_out: set[PeerID] = set()
        """Withholding liars that an exchange has excluded."""

    def make_peer(self, peer_id: PeerID, index: int | None) -> AuditingPeer:
        peer = AuditingPeer(self, peer_id)
        for known in self.peers.values():  # whoever comes asks for the evidence that there is
            peer.banned |= known.banned
        return peer

    def begin(self) -> None:
        super().begin()
        self._exchange()

    def mend(self) -> None:
        self._missed_ends = self.lost_bases = self._last_rounds = 0.0
        self.clock.after(0.0, self.advanced)  # nothing is expected where nobody lies

    def described(self) -> str:
        lies = {peer.name: sorted(peer.lies) for peer in self.peers.values() if peer.lies}
        return f"peers: {len(self.peers)}, validators: {self.validators}, who lies: {lies}"

    # --- exchanges ---

    def present(self) -> list[AuditingPeer]:
        """Return who can be in an exchange: those that most of the honest have not banned."""
        live = [peer for peer in self.peers.values() if peer.up and not peer.stopped]
        honest = [peer for peer in live if peer.peer_id not in self.liars]
        return [
            peer
            for peer in live
            if 2 * sum(peer.peer_id in other.banned for other in honest) < max(1, len(honest))
        ]

    def _exchange(self) -> None:
        """Let an exchange count, if most of those whose work is used are honest: else nothing is promised."""
        self.clock.after(self.exchange_s, self._exchange)
        peers = self._admit(sorted(self.present(), key=lambda peer: peer.peer_id))
        if not self._can_judge(peers):
            return
        self._exchanges += 1
        chance = self._chance
        exchange = Exchange(
            self._exchanges,
            tuple(peer.peer_id for peer in peers),
            frozenset(peer.peer_id for peer in peers if COMMITS_TWICE in peer.lies),
            {
                peer.peer_id: chance.randrange(CHUNKS)
                for peer in peers
                if FALSE_WORK in peer.lies and chance.random() < _FALSE_SHARE
            },
            self.joiners,
            frozenset(peer.peer_id for peer in peers if SUMS_TWICE in peer.lies),
            last=self._ends.random() < self._last_rounds,
        )
        for peer in peers:
            if chance.random() >= self._missed_ends:
                peer.later(chance.random(), peer.agreed, exchange)

    def _admit(self, peers: Sequence[AuditingPeer]) -> list[AuditingPeer]:
        """Begin a round, and return the members that no honest one has suspended."""
        for peer in peers:
            peer.enter_round()
        honest = [peer.core for peer in peers if peer.peer_id not in self.liars]
        refused = [p for p in peers if any(p.peer_id in core.suspended for core in honest)]
        self._left_out.update(peer.peer_id for peer in refused if WITHHOLDS in peer.lies)
        self.advanced()
        return [peer for peer in peers if peer not in refused]

    def _can_judge(self, peers: Sequence[AuditingPeer]) -> bool:
        judges = [peer.peer_id for peer in peers if peer.peer_id not in self.joiners]
        return len(judges) >= 3 and 2 * len(self.liars.intersection(judges)) < len(judges)

    # --- evidence ---

    def proven(self, evidence: Evidence) -> None:
        """Look at it as somebody who knows nothing but whose verdicts count, and tell everybody."""
        proven = examine_untrusted(encode_evidence(evidence), RUN, verify)
        for peer in self.peers.values():
            self.watch.see(peer, Banned(proven.offender, proven.reason))
            self.clock.after(_SPREAD_S, self._ban, peer, proven.offender)

    def _ban(self, peer: AuditingPeer, liar: PeerID) -> None:
        peer.banned.add(liar)
        self.advanced()

    # --- progress ---

    @property
    def progress(self) -> int:
        honest = [peer for peer in self.peers.values() if peer.peer_id not in self.liars]
        banned = {liar for liar in self.liars if all(liar in peer.banned for peer in honest)}
        return len(banned | self._left_out)

    def expected(self) -> int:
        """All whose lies can be proven, and who are there to lie."""
        lying = {peer.peer_id for peer in self.present() if peer.lies & PROVABLE}
        return self.progress + len(lying - self._left_out)

    def lost(self) -> str | None:
        if not self._can_judge(self.present()):
            return "an honest majority of three"
        liars_here = any(peer.up and peer.lies & PROVABLE for peer in self.peers.values())
        if self.progress < self.goal and not liars_here:
            return "everybody who lies: they have left"
        return None


def draw_world(
    seed: int, *, detailed: bool = False, checkers: Sequence[type[Checker]] = ALL
) -> VerificationWorld:
    """Draw sizes, pace and faults of the standard mix."""
    rng = random.Random(f"options/{seed}")
    return VerificationWorld(
        seed,
        rng.randint(3, 9),
        VerificationFaults.draw(seed),
        validators=rng.choice((1, 1, 2)),
        exchange_s=rng.choice((3.0, 8.0, 20.0)),
        delay_s=rng.choice((0.001, 0.01, 0.1)),
        detailed=detailed,
        checkers=checkers,
    )

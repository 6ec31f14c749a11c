"""Members of one exchange: real cores and real signatures, and a network that loses nothing."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from murmura.node.machine.host.identity import verify_signature
from murmura.protocols.core import Blame, Received, Send, Tick
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.verification.audit import Audit
from murmura.protocols.verification.events import Check, Checked, Found, MeanAgreed, RoundEntered
from murmura.protocols.verification.evidence import Proven, encode_evidence, examine_untrusted
from murmura.protocols.verification.messages import Commitment, Committed, group_digest
from murmura.protocols.verification.statements import digest, sign
from testkit.fakes.signer import SeededSigner

RUN = RunID(b"r" * 32)


class Group:
    """`false` holds who hands in what it has not computed; `outcome` is what a member finds when it recomputes another's work."""

    def __init__(self, count: int) -> None:
        signers = sorted((SeededSigner(n) for n in range(count)), key=lambda s: s.peer_id)
        self.signers = signers
        self.members = tuple(signer.peer_id for signer in signers)
        self.cores = {s.peer_id: Audit(RUN, s, verify_signature) for s in signers}
        self.now_s = 0.0
        self.judges = count
        """Of the whole run."""
        self.joiners: frozenset[int] = frozenset()
        self.young = False
        self.last = False
        self.false: set[int] = set()
        self.outcome: Callable[[int, Check], str] = lambda who, check: (
            "wrong" if check.member in self.false else "right"
        )
        self.raw: list[bytes] = []
        self.blamed: set[PeerID] = set()
        self.checks: list[tuple[int, Check]] = []
        self._events: deque[tuple[PeerID, Any]] = deque()

    @property
    def proven(self) -> set[Proven]:
        return {examine_untrusted(raw, RUN, verify_signature) for raw in self.raw}

    @property
    def liars(self) -> set[int]:
        return {self.members.index(proven.offender) for proven in self.proven}

    def committed(self, member: int, round_: int, *, face: int = 0) -> Committed:
        commitment = Commitment(
            round_id=digest("round", round_),
            exchange=1,
            group=group_digest(self.members),
            steps=4,
            chunks=digest(member, face),
            secret=digest(digest("secret", member, round_)),
        )
        word = sign(self.signers[member], RUN, commitment.place, commitment.said)
        return Committed(commitment, word.signature)

    def exchange(self, round_: int = 1, *, two_faced: int | None = None) -> None:
        """Let one exchange count, and everything that follows happen."""
        for listener, peer in enumerate(self.members):
            told = tuple(
                self.committed(member, round_, face=listener % 2 if member == two_faced else 0)
                for member in range(len(self.members))
            )
            secret = digest("secret", listener, round_)
            agreed = MeanAgreed(
                self.now_s,
                self.members,
                told,
                secret,
                self.judges,
                self.joiners,
                young=self.young,
                last=self.last,
            )
            self.feed(peer, RoundEntered(self.now_s))
            self.feed(peer, agreed)
        self.settle()

    def feed(self, peer: PeerID, event: Any) -> None:
        self._events.append((peer, event))

    def settle(self) -> None:
        while self._events:
            peer, event = self._events.popleft()
            if peer in self.cores:  # else it is gone
                for effect in self.cores[peer].handle(event):
                    self._do(peer, effect)

    def wait(self, seconds: float) -> None:
        self.now_s += seconds
        for peer in self.members:
            self.feed(peer, Tick(self.now_s))
        self.settle()

    def _do(self, peer: PeerID, effect: Any) -> None:
        match effect:
            case Send(other, message):
                self.feed(other, Received(self.now_s, peer, message))
            case Check(place, member):
                who = self.members.index(peer)
                self.checks.append((who, effect))
                outcome: Any = self.outcome(who, effect)
                self.feed(peer, Checked(self.now_s, place, member, outcome, 3))
            case Found(evidence):
                self.raw.append(encode_evidence(evidence))
            case Blame(other, _):
                self.blamed.add(other)


def exchange_until_found(group: Group, rounds: int = 60) -> int:
    for number in range(1, rounds + 1):
        group.exchange(number)
        if group.liars:
            return number
    return 0

"""Verified rounds on an in-memory network. The production cores choose validators and verdicts.

Attackers never accuse each other. A convicted peer is excluded from all later rounds.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal

import torch
from torch import Tensor

from murmura.node.machine.host.identity import Identity, verify_signature
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.core import Received, Send
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.protocols.verification.audit import KEPT_MAX, Audit
from murmura.protocols.verification.events import Check, Checked, Found, MeanAgreed
from murmura.protocols.verification.evidence import encode_evidence, examine_untrusted
from murmura.protocols.verification.messages import Commitment, Committed, Reveal, group_digest
from murmura.protocols.verification.statements import digest, sign
from murmura.swarm.collective.methods.diloco import Fragments, Outer
from murmura.swarm.collective.replica.inner import Base
from murmura.swarm.collective.replica.verified import LocalSteps
from murmura.swarm.runtime.averaging.butterfly import part_slices
from murmura.swarm.runtime.averaging.clipping import clipped_mean
from murmura.swarm.runtime.tensors.wire import bytes_of
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import Task
from testkit.attacks.gradients import Attack, FlippedSteps

ACCUSES: Final = "false_accusation"
COMMITS_TWICE: Final = "two_commitments"
SILENT: Final = "kept_secrets"
PROTOCOL_ATTACKS: Final = (ACCUSES, COMMITS_TWICE, SILENT)
"""Those that only a verified round can suffer; kept secrets come with flipped signs."""


@dataclass(slots=True)
class Member:
    """One peer."""

    identity: Identity
    steps: LocalSteps
    lying: LocalSteps
    """What it hands in while it lies, before that is attacked any further."""
    audit: Audit
    lies: bool

    @property
    def peer(self) -> PeerID:
        return self.identity.peer_id


@dataclass(slots=True)
class Round:
    """What members may still be asked about one round."""

    base: Base
    group: list[Member]
    vectors: dict[PeerID, Tensor]
    """As they were handed in."""
    is_right: dict[int, bool] = field(default_factory=dict)
    """Whose work was recomputed, and what came of it."""


class VerifiedPeers:
    """Peers that train in step.

    Args:
      liars: the first so many lie.
    """

    def __init__(self, run: RunSpec, task: Task, *, peers: int, liars: int, habit: str) -> None:
        self._run = run
        self._task = task
        self._habit = habit
        self.spec = run.settings(CollectiveSpec)
        self._judge = self._steps(LocalSteps)
        kind = FlippedSteps if habit == "label_flip" else LocalSteps
        self.members = [self._member(index, kind, lies=index < liars) for index in range(peers)]
        layout = self._judge.learner.layout
        fragments = Fragments(layout, [[piece.name for piece in layout.pieces]])
        self.outer = Outer(self.spec, fragments, self._judge.learner.flat)
        self.rounds = 0
        self.cheated: dict[PeerID, int] = {}
        """Rounds in which each liar has lied."""
        self.banned: dict[PeerID, int] = {}
        """Who was proven to lie, and after how many rounds of lying."""
        self._kept: dict[bytes, Round] = {}
        self._events: deque[tuple[Member, Any]] = deque()

    def _steps(self, kind: type[LocalSteps]) -> LocalSteps:
        batches = self._task.batches(0, salt=b"")
        learner = Learner(self._run, self._task, batches, seed=self._run.seed)
        return kind(self._run, self._task, learner)

    def _member(self, index: int, kind: type[LocalSteps], *, lies: bool) -> Member:
        identity = Identity(digest("benchmark", self._run.seed, index))
        steps = self._steps(LocalSteps)
        lying = self._steps(kind) if lies and kind is not LocalSteps else steps
        audit = Audit(
            self._run.run_id, identity, verify_signature, validators=self._run.security.validators
        )
        return Member(identity, steps, lying, audit, lies)

    def advance(self, attack: Attack, *, lying: bool) -> None:
        """Do one round: train, average, verify, and ban."""
        self.rounds += 1
        present = [member for member in self.members if member.peer not in self.banned]
        lineage_hash = digest("round", self.rounds)
        version = (self.rounds - 1) * self.spec.local_steps
        base = Base(lineage_hash, version, self.outer.parameters.clone())
        liars = [member for member in present if member.lies and lying]
        honest = [member for member in present if member not in liars]
        own = [self._train(member.lying, base, member) for member in liars]
        true = [self._train(member.steps, base, member) for member in honest]
        said = attack(own, true) if liars else []
        vectors = {m.peer: v for m, v in zip([*liars, *honest], [*said, *true], strict=True)}
        for member in liars:
            self.cheated[member.peer] = self.cheated.get(member.peer, 0) + 1
        group = sorted(present, key=lambda member: member.peer)
        self.outer.step(0, self._mean([vectors[member.peer] for member in group]))
        self._verify(Round(base, group, vectors), lying=lying)

    def _train(self, steps: LocalSteps, base: Base, member: Member) -> Tensor:
        steps.begin(base, member.peer)
        for _ in range(self.spec.local_steps):
            steps.train()
        outcome = steps.outcome()
        assert outcome is not None
        return outcome

    def _mean(self, vectors: Sequence[Tensor]) -> Tensor:
        mean = torch.empty_like(vectors[0])
        for part in part_slices(mean.numel(), len(vectors)):
            clipped_mean([v[part] for v in vectors], [1.0] * len(vectors), out=mean[part])
        return mean

    # --- verification ---

    def _verify(self, round_: Round, *, lying: bool) -> None:
        """Have all cores take what is agreed on, and do what they say until nothing is left to do."""
        group = round_.group
        vectors = round_.vectors
        peers = tuple(member.peer for member in group)
        told = [
            tuple(self._committed(m, peers, vectors[m.peer], face=face * lying) for m in group)
            for face in (0, 1)
        ]
        self._kept[told[0][0].commitment.place] = round_
        if len(self._kept) > 2 * KEPT_MAX:
            del self._kept[next(iter(self._kept))]
        for listener, member in enumerate(group):
            agreed = MeanAgreed(
                0.0,
                peers,
                told[listener % 2],
                self._secret(member),
                len(peers),
                young=self.rounds <= self._run.security.probation,
            )
            self._events.append((member, agreed))
        by_peer = {member.peer: member for member in self.members}
        while self._events:
            member, event = self._events.popleft()
            for effect in member.audit.handle(event):
                match effect:
                    case Send(peer, message):
                        silent = lying and member.lies and self._habit == SILENT
                        if not (silent and isinstance(message, Reveal)):
                            received = Received(0.0, member.peer, message)
                            self._events.append((by_peer[peer], received))
                    case Check(place, index):
                        outcome = self._check(member, self._kept[place], index, lying=lying)
                        self._events.append((member, Checked(0.0, place, index, outcome)))
                    case Found(evidence):
                        raw = encode_evidence(evidence)
                        liar = examine_untrusted(raw, self._run.run_id, verify_signature).offender
                        self.banned.setdefault(liar, self.cheated.get(liar, 0))

    def _secret(self, member: Member) -> bytes:
        return digest("secret", self.rounds, bytes(member.peer))

    def _committed(
        self, member: Member, peers: Sequence[PeerID], vector: Tensor, *, face: int
    ) -> Committed:
        face *= member.lies and self._habit == COMMITS_TWICE
        commitment = Commitment(
            round_id=digest("round", self.rounds),
            exchange=1,
            group=group_digest(peers),
            steps=self.spec.local_steps + face,
            chunks=hashlib.sha256(bytes_of(vector)).digest(),
            secret=digest(self._secret(member)),
        )
        word = sign(member.identity, self._run.run_id, commitment.place, commitment.said)
        return Committed(commitment, word.signature)

    def _check(
        self, validator: Member, round_: Round, index: int, *, lying: bool
    ) -> Literal["right", "wrong", "unknown"]:
        target = round_.group[index]
        if validator.lies and lying:
            accuses = self._habit == ACCUSES and not target.lies
            return "wrong" if accuses else "right" if target.lies else "unknown"
        if index not in round_.is_right:  # all who recompute it find the same here
            true = self._train(self._judge, round_.base, target)
            round_.is_right[index] = torch.equal(true, round_.vectors[target.peer])
        return "right" if round_.is_right[index] else "wrong"

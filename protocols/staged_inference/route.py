"""The client's decisions for one answer: which weights, which replicas, and when to replay.

Two replicas of each stage hold the weights, and the first computes. If it fails, all tokens are
replayed with the second in its place, so the client stores nothing but tokens. If no replica has the
weights any more, all stages replay with newer ones. Logits never mix two versions.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.staged_inference.calls import CHUNK_TOKENS, Weights
from murmura.protocols.wire.replies import ErrorCode

PATIENCE_S: Final = 15.0
"""An answer fails once failures have prevented progress for this long."""
_HOLDERS: Final = 2
_RETRY_S: Final = 0.5
_POLL_S: Final = 0.05
_AHEAD_S: Final = 2.0
"""The wait for a future step: training may have stopped."""
_FINAL: Final = ("not-here", "busy", "diverged", "bad-request", "wrong-key")
"""A replica that refuses in one of these ways is not asked again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Swarm:
    """What the client knows of the run. It may be out of date."""

    replicas: Sequence[Sequence[PeerID]]
    """By stage."""
    term: int
    step: int
    last_step: int


@dataclass(frozen=True, slots=True)
class Hold:
    """Ask these (stage, peer) pairs to hold the weights, and report each with `held` or `failed`."""

    replicas: tuple[tuple[int, PeerID], ...]


@dataclass(frozen=True, slots=True)
class Feed:
    """Send tokens, or the previous stage's output for them, and report with `fed` or `failed`."""

    stage: int
    peer: PeerID
    position: int
    count: int


@dataclass(frozen=True, slots=True)
class Wave:
    """Feed these stages concurrently. Each has an earlier chunk than the stage before it."""

    feeds: tuple[Feed, ...]


@dataclass(frozen=True, slots=True)
class Wait:
    until_s: float


class GenerationError(Exception):
    """An answer cannot start or continue. With `busy`, a quota is exhausted."""

    def __init__(self, reason: str, *, busy: bool = False) -> None:
        super().__init__(reason)
        self.busy = busy


Action: TypeAlias = Hold | Wave | Wait


@dataclass(frozen=True, slots=True)
class _Failure:
    at_s: float
    code: ErrorCode
    reason: str


class Route:
    """Call `next` and report its outcome until `position` is the number of tokens.

    Args:
      me: preferred for its own stage.
      pinned: use the weights of one step. Otherwise they follow training.
      untuned: use the pretrained model.
    """

    def __init__(
        self, me: PeerID, swarm: Swarm, rng: random.Random, *, pinned: bool, untuned: bool = False
    ) -> None:
        self.weights = Weights(swarm.term, swarm.step if pinned and not untuned else None, untuned)
        self.holders: list[list[PeerID]] = [[] for _ in swarm.replicas]
        self.revision = 0
        """See `FeedCall`."""
        self._me = me
        self._rng = rng
        self._cached = [0] * len(self.holders)
        """Tokens by stage."""
        self._running: tuple[Feed, ...] = ()
        self._reached = 0
        self._lead = 0
        self._failures: dict[PeerID, _Failure] = {}
        self._stuck_s = math.inf
        """The first failure since `position` last passed `_reached`."""
        self._ahead_s: dict[PeerID, float] = {}
        """Since when a replica has been short of our step."""
        self._resume_s = -math.inf

    @property
    def position(self) -> int:
        """Tokens that all stages have cached."""
        return self._cached[-1]

    def revise(self, discard: int) -> None:
        """Take back this many of the last drafts. Precedes all new tokens of a session with drafts."""
        self.revision += 1
        self._reached = self.position - discard
        self._cached = [self._reached] * len(self.holders)

    def next(self, now_s: float, swarm: Swarm, tokens: int, drafts: int = 0) -> Action:
        """Raises GenerationError to give up.

        Args:
          drafts: this many final tokens share a chunk with the one before them.
        """
        if now_s < self._resume_s:
            return Wait(self._resume_s)
        ahead_s = min(self._ahead_s.values(), default=math.inf)
        if now_s >= ahead_s + _AHEAD_S and (self.weights.step or 0) > swarm.step:
            self._lead = 0
            self._change_weights(swarm)
        if self._cached[0] == 0 and (action := self._staff(now_s, swarm)):
            return action
        self._running = tuple(self._feeds(tokens, drafts))
        return Wave(self._running)

    def held(self, stage: int, peer: PeerID) -> None:
        """The replica that responds first computes."""
        holders = self.holders[stage]
        holders.insert(0 if peer == self._me else len(holders), peer)

    def fed(self, feed: Feed) -> None:
        if feed not in self._running:  # another call of its wave has failed
            return
        self._ahead_s.pop(feed.peer, None)
        self._cached[feed.stage] += feed.count
        if self.position > self._reached:
            self._reached = self.position
            self._stuck_s = math.inf
            self._lead = 0

    def failed(self, now_s: float, peer: PeerID, code: ErrorCode, reason: str) -> None:
        is_early = code == "step-ahead" and any(each[:1] == [peer] for each in self.holders)
        if is_early and now_s < self._ahead_s.setdefault(peer, now_s) + PATIENCE_S:
            self._resume_s = now_s + _POLL_S
            return
        self._failures[peer] = _Failure(now_s, code, reason)
        self._stuck_s = min(self._stuck_s, now_s)
        self.holders = [[each for each in holders if each != peer] for holders in self.holders]
        self._rewind()

    def _feeds(self, tokens: int, drafts: int) -> Iterator[Feed]:
        """A stage does not run ahead of the next one, so the client stores few outputs."""
        lengths = (tokens, *self._cached, tokens)
        for stage, holders in enumerate(self.holders):
            available, position, taken = lengths[stage : stage + 3]
            if position < available and position <= taken + CHUNK_TOKENS:
                left = tokens - position
                count = left if left <= CHUNK_TOKENS else min(CHUNK_TOKENS, left - drafts - 1)
                yield Feed(stage, holders[0], position, count)

    def _staff(self, now_s: float, swarm: Swarm) -> Action | None:
        """Find holders for every stage; None if it has them."""
        asked: list[tuple[int, PeerID]] = []
        for stage, holders in enumerate(self.holders):
            peers = [peer for peer in swarm.replicas[stage] if peer not in holders]
            candidates = [peer for peer in peers if peer not in self._failures]
            if not holders and not candidates:
                return self._recover(now_s, swarm, stage)
            candidates.sort(key=lambda peer: (peer != self._me, self._rng.random()))
            asked += [(stage, peer) for peer in candidates[: _HOLDERS - len(holders)]]
        return Hold(tuple(asked)) if asked else None

    def _recover(self, now_s: float, swarm: Swarm, stage: int) -> Action:
        """Decide for a stage whose replicas have all failed."""
        self._stuck_s = min(self._stuck_s, now_s)
        failures = {peer: self._failures[peer] for peer in swarm.replicas[stage]}
        hopeful = {peer: each for peer, each in failures.items() if each.code not in _FINAL}
        if (failures and not hopeful) or now_s >= self._stuck_s + PATIENCE_S:
            reasons = "; ".join(each.reason for each in list(failures.values())[:3])
            raise GenerationError(
                f"stage {stage} cannot generate: {reasons or 'no member hosts it'}",
                busy=any(each.code == "busy" for each in failures.values()),
            )
        if any(each.code == "step-passed" for each in hopeful.values()):
            self._change_weights(swarm)
            self._lead = 2 * self._lead + 1  # steps may be shorter than a round trip
            return Wait(now_s + _POLL_S)
        due = [peer for peer, each in hopeful.items() if now_s >= each.at_s + _RETRY_S]
        due.sort(key=lambda peer: hopeful[peer].at_s)
        if not due:
            return Wait(now_s + _POLL_S)
        return Hold(tuple((stage, peer) for peer in due[:_HOLDERS]))

    def _change_weights(self, swarm: Swarm) -> None:
        step = min(swarm.step + self._lead, swarm.last_step)
        pinned = self.weights.step is not None
        self.weights = Weights(swarm.term, step if pinned else None, self.weights.untuned)
        for holders in self.holders:
            while holders:
                self._failures.pop(holders.pop(), None)
        self._failures = {p: f for p, f in self._failures.items() if f.code != "step-passed"}
        self._rewind()

    def _rewind(self) -> None:
        self._cached = [0] * len(self.holders)
        self._running = ()
        self._ahead_s.clear()

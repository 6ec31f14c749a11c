"""Each way to cheat, as what a peer is made of. Whatever is not replaced here is the product's own code."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

import trio

from murmura.protocols.averaging.calls import ChunkCall
from murmura.protocols.averaging.events import StartExchange
from murmura.protocols.averaging.messages import Have
from murmura.protocols.core import Received
from murmura.protocols.ids import PeerID
from murmura.protocols.verification.events import AuditEffect, AuditEvent, Check, Checked
from murmura.protocols.verification.messages import (
    ChunkWanted,
    Committed,
    decode_message_untrusted,
    encode_message,
)
from murmura.protocols.verification.statements import sign
from murmura.swarm.collective.verification.kept import Kept
from murmura.swarm.collective.verification.verifier import Verifier
from murmura.swarm.runtime.averaging.all_reduce import Averager
from murmura.swarm.runtime.averaging.exchange import Exchange, _hash, digest_of
from murmura.swarm.runtime.calls import Answer, Incoming, Refusal, WireTensor
from testkit.attacks.gradients import Attack, FlippedSteps
from testkit.fakes.signer import SeededSigner
from tests.attacks.swarm import RUN, SPEC, TASK, Kind

HONEST: Final = tuple(SeededSigner(seed).peer_id for seed in range(4))
"""Whom liars want to harm; the others are their friends."""
FOOLED: Final = frozenset(HONEST[::2])
"""Who is told another thing than the rest."""


# --- about what it has learned ---


def hands_in(attack: Callable[[], Attack], *, after: int = 0) -> Kind:
    """Hand in something else than was learned, from some round on."""

    def tamper(replica):
        forge, honest = attack(), replica.outer_gradient

        def outer_gradient(fragment):
            true = honest(fragment)
            if replica.histories[0].version < after * SPEC.local_steps:
                return true
            return forge([true], [_work_of(replica, peer) for peer in HONEST])[0]

        replica.outer_gradient = outer_gradient

    return Kind(tamper=tamper)


def _work_of(replica, peer):
    """All samples are public, so an attacker can compute what the honest peers submit."""
    replayed = replica.inner.begin_again(replica.histories[0].hashes[0], peer)
    for _ in range(replica.inner.own.steps):
        replayed.train()
    return replayed.outcome()


def _mislabel(replica):
    replica.inner.own = FlippedSteps(RUN, TASK, replica.learner)
    replica.take_outer(0)


LEARNS_FALSE_LABELS: Final = Kind(tamper=_mislabel)


def _falsify_state(replica):
    honest = replica.state

    def state(fragment, *, copy=True):
        version, tensors = honest(fragment, copy=copy)
        return version, {**tensors, "parameters": tensors["parameters"] + 1.0}

    replica.state = state


GIVES_A_FALSE_MODEL: Final = Kind(tamper=_falsify_state)
"""To newcomers; beside that it does its work."""


# --- about what it has summed ---


class _Cheating(Averager):
    """Has something replaced in each exchange before it runs."""

    def _begin(self, effect: StartExchange) -> None:
        super()._begin(effect)
        exchange = self._held[effect.round_id].exchange
        assert exchange is not None
        self._cheat(exchange)

    def _cheat(self, exchange: Exchange) -> None:
        raise NotImplementedError


class _FalseSum(_Cheating):
    """Turns the sign of what all have handed in."""

    def _cheat(self, exchange: Exchange) -> None:
        exchange._sum = functools.partial(_turned, exchange, exchange._sum)  # type: ignore[method-assign]


def _turned(exchange: Exchange, honest: Callable[..., Any], chunk: int, received: Any) -> Any:
    encoded = honest(chunk, received)
    span = exchange._cut.chunks[exchange._mine][chunk]
    exchange._values[span] *= -1  # what is sent shares its memory
    exchange._hashes[exchange._mine][chunk] = _hash(encoded)
    return encoded


class _TwoSums(_Cheating):
    """Sums rightly, and gives some a sum that is a hair off: nobody would call it wrong, but half of them hold another mean."""

    def _cheat(self, exchange: Exchange) -> None:
        exchange.answer = functools.partial(_two_sums, exchange, exchange.answer)  # type: ignore[method-assign]

    def _send(self, peer: PeerID, message: Any) -> None:
        if isinstance(message, Have) and peer in FOOLED:
            message = self._as_told(message)
        super()._send(peer, message)

    def _as_told(self, have: Have) -> Have:
        """Agree with whoever was given the other sum, too."""
        exchange = self._held[have.round_id].exchange
        if exchange is None or exchange.effect.exchange != have.result.exchange:
            return have
        digests = list(have.result.digests)
        digests[exchange._mine] = digest_of(_other_sum(exchange))
        return dataclasses.replace(
            have, result=dataclasses.replace(have.result, digests=tuple(digests))
        )


def _other_sum(exchange: Exchange) -> list[Any]:
    return [_nudged(chunk) for chunk in exchange._encoded[exchange._mine]]


def _nudged(chunk: Sequence[WireTensor]) -> tuple[WireTensor, ...]:
    (tensor,) = chunk
    data = bytearray(tensor.data)
    data[0] ^= 1  # the last bit of the first number
    return (WireTensor(tensor.spec, memoryview(data)),)


async def _two_sums(
    exchange: Exchange, honest: Callable[..., Any], peer: PeerID, call: ChunkCall, tensors: Any
) -> tuple[Any, Any]:
    signature, chunk = await honest(peer, call, tensors)
    if peer not in FOOLED:
        return signature, chunk
    if signature is not None:
        assert exchange._promise is not None
        signature = exchange._promise.sign_sum(digest_of(_other_sum(exchange)))
    return signature, _nudged(chunk)


class _Withholding(_Cheating):
    """Never gives one member its part of the mean."""

    def _cheat(self, exchange: Exchange) -> None:
        honest = exchange.answer

        async def answer(peer: PeerID, call: ChunkCall, tensors: Any) -> Any:
            if peer == HONEST[0]:
                await trio.sleep_forever()
            return await honest(peer, call, tensors)

        exchange.answer = answer  # type: ignore[method-assign]


SUMS_WRONGLY: Final = Kind(averager=_FalseSum)
GIVES_TWO_SUMS: Final = Kind(averager=_TwoSums)
WITHHOLDS_ITS_PART: Final = Kind(averager=_Withholding)


# --- about others, and in what it signs ---


def _claims(outcome_of: Callable[[PeerID], str]) -> type[Verifier]:
    """Say this of others' work, instead of recomputing it."""

    class Liar(Verifier):
        async def _check(self, check: Check) -> None:
            kept = self._kept[check.place]
            outcome: Any = outcome_of(kept.members[check.member])
            await trio.lowlevel.checkpoint()
            self._driver.feed(
                Checked(trio.current_time(), check.place, check.member, outcome, check.chunk or 0)
            )

    return Liar


ACCUSES_FALSELY: Final = Kind(verifier=_claims(lambda peer: "wrong" if peer in HONEST else "right"))


def covered(kind: Kind) -> Kind:
    """Have liars find nothing wrong with each other."""
    covering = _claims(lambda peer: "unknown" if peer in HONEST else "right")
    return dataclasses.replace(kind, verifier=covering)


class _Secretive(Verifier):
    """Gives nobody an input."""

    def _chunk(self, wanted: ChunkWanted) -> WireTensor:
        raise Refusal("not-here", "this peer does not have that chunk")


def _round_otherwise(replica):
    """Its updates are right, but nobody can reproduce their bytes."""
    honest = replica.outer_gradient
    replica.outer_gradient = lambda fragment: honest(fragment) * (1 + 1e-6)


HIDES_A_FALSE_SUM: Final = Kind(averager=_FalseSum, verifier=_Secretive)
PREVENTS_AUDITS: Final = dataclasses.replace(HIDES_A_FALSE_SUM, tamper=_round_otherwise)


class _TwoFaced(Verifier):
    """Commits to one thing here, and to another there."""

    async def _trade(self, kept: Kept, peer: PeerID, deadline_s: float) -> None:
        await super()._trade(self._face(kept, peer), peer, deadline_s)

    async def answer(self, incoming: Incoming) -> Answer:
        found = await super().answer(incoming)
        message = decode_message_untrusted(incoming.message)
        if isinstance(message, Committed):
            kept = self._face(self._kept[message.commitment.place], incoming.peer)
            return Answer(encode_message(kept.own), found.tensors)
        return found

    def _face(self, kept: Kept, peer: PeerID) -> Kept:
        if peer not in FOOLED:
            return kept
        other = dataclasses.replace(kept.own.commitment, steps=kept.own.commitment.steps + 1)
        word = sign(self._signer, self._run, other.place, other.said)
        return dataclasses.replace(kept, own=Committed(other, word.signature))


COMMITS_TWICE: Final = Kind(verifier=_TwoFaced)


class _Replaying(Verifier):
    """Says again whatever it has heard, to everybody."""

    _heard: Collection[Any] = ()

    def _dispatch(self, event: AuditEvent) -> None:
        if isinstance(event, Received):
            self._heard = [*self._heard, event.message][-20:]
        super()._dispatch(event)

    def _perform(self, effect: AuditEffect) -> None:
        super()._perform(effect)
        for message in self._heard:
            for peer in HONEST:
                self._caller.cast_nowait(peer, "verification", encode_message(message))


REPLAYS: Final = Kind(verifier=_Replaying)

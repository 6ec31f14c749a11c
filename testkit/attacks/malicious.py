"""Turns real peers into attackers. They collude, and see the honest updates before they send theirs."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final, TypeAlias

import torch
import trio
from torch import Tensor

from murmura.protocols.averaging.events import StartExchange
from murmura.protocols.collective.plan import member_name, report_of, to_bytes
from murmura.protocols.collective.votes import Vote
from murmura.protocols.schema import encode
from murmura.protocols.wire.untrusted import decode_untrusted
from murmura.swarm.collective.defences.screening import Screening
from murmura.swarm.runtime.averaging.codecs import codec_at
from murmura.swarm.runtime.averaging.exchange import Exchange, _hash
from murmura.swarm.runtime.calls import Answer, Incoming
from testkit.virtual.swarm import Node

Forge: TypeAlias = Callable[[Tensor, Tensor, Node], Tensor]
"""(the attacker's true update, the honest updates as rows, the attacker) -> what it sends."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attack:
    update: Forge | None = None
    sum: Callable[[Tensor], Tensor] | None = None
    """Changes the shard that the attacker returns."""
    claims: bool = False
    """States the largest weight, work and speed, and that the run is over."""
    votes: bool = False
    """Votes against the honest majority, and names every honest member."""
    trains: bool = True
    absent_s: float = 0.0
    """How long it stays away after a rejected mean."""
    rounds: range = range(4, 1 << 30)
    """Of the honest peers. Before these the attacker behaves."""


def scaled(factor: float) -> Forge:
    return lambda own, honest, node: factor * own


def noise(factor: float) -> Forge:
    return lambda own, honest, node: factor * honest[0].std() * torch.randn_like(own)


def one_layer(own: Tensor, honest: Tensor, node: Node) -> Tensor:
    """Spend the length of a whole update on erasing the last matrix."""
    piece = [piece for piece in node.learner.layout.pieces if len(piece.shape) > 1][-1]
    weights = node.replica.outer.parameters[piece.start : piece.end]
    forged = own.clone()
    forged[piece.start : piece.end] = weights * (2 * own.norm() / weights.norm())
    return forged


def little_is_enough(z: float) -> Forge:
    """Shift every coordinate by z standard deviations (Baruch et al., arXiv:1902.06156)."""
    return lambda own, honest, node: honest.mean(0) - z * honest.std(0, correction=0)


def inner_product(factor: float) -> Forge:
    """Cancel the honest mean (Xie et al., arXiv:1903.03936)."""
    return lambda own, honest, node: -factor * honest.mean(0)


ATTACKS: Final = {
    "scaled": Attack(update=scaled(-1000)),
    "scaled_5": Attack(update=scaled(5)),
    "flipped": Attack(update=scaled(-1)),
    "flipped_5": Attack(update=scaled(-5)),
    "noise": Attack(update=noise(5), trains=False),
    "one_layer": Attack(update=one_layer),
    "inner_product": Attack(update=inner_product(2), trains=False),
    **{
        f"little_is_enough_{z:g}": Attack(update=little_is_enough(z), trains=False)
        for z in (0.5, 1, 2, 4)
    },
    "false_sums": Attack(sum=lambda shard: -1000 * shard),
    "flipped_sums": Attack(sum=torch.neg),
    "noisy_sums": Attack(sum=lambda shard: shard + 2 * shard.std() * torch.randn_like(shard)),
    "false_claims": Attack(claims=True, trains=False),
    "false_votes": Attack(votes=True),
    "combined": Attack(
        update=little_is_enough(1), sum=torch.neg, claims=True, votes=True, trains=False
    ),
}


class Conspiracy:
    """Patches the nodes of one run: pass `watch` or `corrupt` as each machine's `prepare`."""

    def __init__(self, attack: Attack) -> None:
        self._attack = attack
        self._honest: list[Node] = []
        self.began_s = math.inf
        """When the first exchange was attacked."""

    @property
    def _is_active(self) -> bool:
        return self._honest[0].peer.core.state.rounds in self._attack.rounds

    def watch(self, node: Node) -> None:
        self._honest.append(node)

    def corrupt(self, node: Node) -> None:
        _wrap(node.averager, "_begin", functools.partial(self._begin, node))
        _wrap(node.averager, "average", functools.partial(self._average, node))
        _wrap(node.peer, "answer", self._status)
        if isinstance(screening := node.peer.defence, Screening):
            screening._tracks = {}
            _wrap(screening, "_decide", self._decide)
            _wrap(screening, "answer", self._vote)

    async def _average(
        self,
        node: Node,
        honest: Any,
        key: str,
        version: int,
        vector: Tensor,
        weight: float,
        **options: Any,
    ) -> Any:
        node.learner.idles = self._is_active and not self._attack.trains
        if self._is_active and self._attack.claims:
            weight = node.replica.spec.averaging.weight_max
            report = replace(report_of(options["note"]), samples=1 << 50, sample_s=1e-9)
            options["note"] = options["note"] and to_bytes(report)
        return await honest(key, version, vector, weight, **options)

    def _begin(self, node: Node, honest: Any, effect: StartExchange) -> None:
        honest(effect)
        exchange = node.averager._held[effect.round_id].exchange
        attack = self._attack
        members = {member.peer for member in effect.members}
        wanted = [n.averager._wanted.get(effect.key) for n in self._honest if n.me in members]
        updates = [item.vector for item in wanted if item]
        if exchange is None or not updates or not self._is_active:
            return
        self.began_s = min(self.began_s, trio.current_time())
        if attack.update:
            exchange._vector = attack.update(exchange._vector, torch.stack(updates), node)
            exchange.inputs = None  # its own shard has the forged updates in full
            exchange._tools = replace(exchange._tools, clips=False)
        if attack.sum:
            _wrap(exchange, "_sum", functools.partial(_false_sum, exchange, attack.sum))

    async def _status(self, honest: Any, incoming: Incoming) -> Any:
        answer = await honest(incoming)
        if self._attack.claims and self._is_active and answer.message:
            answer.message["body"]["step"] = 1 << 40
        return answer

    async def _decide(self, honest: Any, ballot: Any, exam: Any, *args: Any) -> Any:
        exam.faults = {}
        exam.objection = ""
        accepted = await honest(ballot, exam, *args)
        if self._attack.absent_s and not accepted:
            await trio.sleep(self._attack.absent_s)
        return accepted

    async def _vote(self, honest: Any, incoming: Incoming) -> Any:
        if not (self._attack.votes and self._is_active):
            return await honest(incoming)
        victim = self._honest[0].peer.defence
        assert isinstance(victim, Screening)
        accepts = decode_untrusted(Vote, (await victim.answer(incoming)).message).accepts
        names = tuple(member_name(node.me) for node in self._honest)
        return Answer(encode(Vote(not accepts, names)))


def _false_sum(
    exchange: Exchange, change: Callable[[Tensor], Tensor], honest: Any, chunk: int, received: Any
) -> Any:
    honest(chunk, received)
    assert exchange._values is not None
    span = exchange._cut.chunks[exchange._mine][chunk]
    values = exchange._values[span]
    codec = codec_at(exchange._cut.mean_codec, span.start)
    encoded = codec.encode(change(values).nan_to_num())
    values.copy_(codec.decode(encoded, len(values)))
    exchange._hashes[exchange._mine][chunk] = _hash(encoded)
    return encoded


def _wrap(owner: object, name: str, replacement: Callable[..., Any]) -> None:
    """Replace a method by one that takes the original as its first argument."""
    setattr(owner, name, functools.partial(replacement, getattr(owner, name)))

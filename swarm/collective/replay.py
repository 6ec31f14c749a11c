"""Catching up from the compressed means of missed rounds, instead of fetching the whole state.

The result is a state like a fetched one, and passes the same tests before it is adopted.
"""

from __future__ import annotations

import functools
import itertools
import logging
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, TypeAlias

from torch import Tensor

from murmura.protocols.collective.events import FetchState
from murmura.protocols.collective.messages import HISTORY_MAX
from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.replay import PastRound, RoundWanted
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import encode
from murmura.protocols.untrusted import decode_untrusted
from murmura.swarm.averaging import codecs
from murmura.swarm.averaging.all_reduce import CHUNK_ELEMENTS
from murmura.swarm.averaging.encoded import EncodedVector
from murmura.swarm.averaging.exchange import Chunk, digest_of
from murmura.swarm.averaging.parts import chunk_spans
from murmura.swarm.calls import CALL_FAILURES, Answer, Incoming, Refusal
from murmura.swarm.collective.methods.base import OuterMethod
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.hosting.errors import NonFiniteError
from murmura.swarm.resources import Resources

log = logging.getLogger(__name__)

REPLAY_SERVICE: Final = "replay"
_SPARE_BYTES: Final = 64 << 20
"""Memory for the past rounds of all fragments, with any method."""
_SPARE_BYTES_PER_PARAMETER: Final = 2
"""The same for a method with its own codec, if that is more."""
_HEADER_S: Final = 8.0
_CHUNK_S: Final = 120.0

_Rounds: TypeAlias = dict[bytes, tuple[PastRound, tuple[Chunk, ...]]]
"""Oldest first, by the lineage hash of the state before the round."""


def can_replay(replica: Replica) -> bool:
    """Tell whether means are compressed, and two rounds fit. A poll often takes one more round."""
    if replica.outer.codec:
        return True
    codec = codecs.codec_of_means(codecs.CODECS[replica.spec.codec])
    round_bytes = sum(spec.byte_count for spec in codec.specs(len(replica.outer.parameters)))
    return not codec.direct and 2 * round_bytes <= _SPARE_BYTES


class Replay:
    """Serves and replays past rounds, if `can_replay`.

    Args:
      steps: the run's length.
    """

    def __init__(self, resources: Resources, replica: Replica, steps: int) -> None:
        self._caller, self._thread = resources.caller, resources.codec
        self._replica, self._steps = replica, steps
        self._rounds_kept = replica.traits.rounds_kept or HISTORY_MAX - 1
        self._kept: dict[int, _Rounds] = defaultdict(dict)
        self._replayed: dict[int, _Rounds] = {}
        """By fragment: the rounds that led to a fetched state. They are kept if it is adopted."""
        self.rounds_replayed = 0

    async def record(
        self,
        fragment: int,
        history: History,
        rates: OuterRates | None,
        shards: Sequence[slice],
        chunks: tuple[Chunk, ...],
    ) -> None:
        """Keep a round that has been applied."""
        past = PastRound(
            version=history.version,
            line=history.hashes[0],
            members=history.members,
            shards=tuple(shard.stop - shard.start for shard in shards),
            digest=await self._thread.run_own(digest_of, chunks),
            rates=rates,
            plan=history.plan,
        )
        self._keep(self._kept[fragment], fragment, history.hashes[1], past, chunks)

    def adopted(self, fragment: int) -> None:
        """The state that was fetched last is now ours, so others can replay its rounds from us."""
        for lineage_hash, (past, chunks) in self._replayed.pop(fragment, {}).items():
            self._keep(self._kept[fragment], fragment, lineage_hash, past, chunks)

    def _keep(
        self,
        kept: _Rounds,
        fragment: int,
        lineage_hash: bytes,
        past: PastRound,
        chunks: tuple[Chunk, ...],
    ) -> None:
        kept[lineage_hash] = past, chunks
        size = sum(tensor.data.nbytes for chunk in chunks for tensor in chunk)
        outer, parameters = self._replica.outer, self._replica.fragments.size(fragment)
        room = _SPARE_BYTES * parameters // len(outer.parameters)
        if outer.codec:
            room = max(room, _SPARE_BYTES_PER_PARAMETER * parameters)
        while len(kept) > min(self._rounds_kept, room // size):
            del kept[next(iter(kept))]

    async def answer(self, incoming: Incoming) -> Answer:
        """Serve the round that followed a state. The response is empty if that state is our newest."""
        wanted = decode_untrusted(RoundWanted, incoming.message)
        if wanted.fragment >= len(self._replica.histories):
            raise RemoteProtocolError("there is no such fragment")
        hashes, kept = self._replica.histories[wanted.fragment].hashes, self._kept[wanted.fragment]
        if wanted.line == hashes[0] and wanted.chunk is None:
            return Answer()
        if not _leads_to(kept, wanted.line, hashes):
            raise Refusal("not-here", "this peer does not have that round")
        past, chunks = kept[wanted.line]
        if wanted.chunk is None:
            return Answer(encode(past))
        if wanted.chunk >= len(chunks):
            raise RemoteProtocolError("there is no such chunk")
        return Answer(None, chunks[wanted.chunk])

    async def catch_up(
        self, wanted: FetchState, history: History, outer: OuterMethod
    ) -> tuple[dict[str, Tensor], History] | None:
        """Advance a copy of our state to the donor's. None if that is not possible."""
        fragment, rounds = wanted.fragment, 0
        self._replayed.pop(fragment, None)
        replayed: _Rounds = {}
        try:
            while rounds < self._rounds_kept and (past := await self._next_round(wanted, history)):
                hashes = (past.line, *history.hashes)[:HISTORY_MAX]
                if wanted.lineage_hash in history.hashes and wanted.lineage_hash not in hashes:
                    break  # the core would no longer recognize the state that it asked for
                after = History(past.version, hashes, past.members, past.plan)
                mean, chunks = await self._mean(wanted, history.hashes[0], past, outer)
                step = functools.partial(
                    self._replica.step_outer, outer, fragment, mean, history, after,
                    last=past.version >= self._steps, rates=past.rates,
                )  # fmt: skip
                await self._thread.run_own(step)
                self._keep(replayed, fragment, history.hashes[0], past, chunks)
                history, rounds = after, rounds + 1
        except (*CALL_FAILURES, NonFiniteError) as error:
            log.info(
                "cannot replay rounds, downloading the parameters instead: peer=%s reason=%s",
                wanted.peer,
                error,
            )
            return None
        if not rounds or wanted.lineage_hash not in history.hashes:
            return None
        self._replayed[fragment] = replayed
        self.rounds_replayed += rounds
        log.info("rounds replayed: fragment=%d rounds=%d peer=%s", fragment, rounds, wanted.peer)
        return await self._thread.run_own(lambda: outer.state(fragment, copy=False)), history

    async def _next_round(self, wanted: FetchState, history: History) -> PastRound | None:
        """Return the donor's next round. If there are witnesses, one of them must confirm it."""
        request = RoundWanted(wanted.fragment, history.hashes[0])
        past = await self._ask(wanted.peer, request)
        if past is None or not wanted.witnesses:
            return past
        for witness in wanted.witnesses:
            with suppress(*CALL_FAILURES):
                if await self._ask(witness, request) == past:
                    return past
        return None

    async def _ask(self, peer: PeerID, request: RoundWanted) -> PastRound | None:
        answer = await self._caller.call(
            peer, REPLAY_SERVICE, encode(request), deadline_s=_HEADER_S
        )
        if answer.message is None:
            return None
        with self._caller.guard.blaming(peer):
            past = decode_untrusted(PastRound, answer.message)
            fits = sum(past.shards) == self._replica.mean_size(request.fragment, len(past.members))
            if not fits or {bool(past.plan), bool(past.rates)} != {bool(self._replica.spec.recipe)}:
                raise RemoteProtocolError("a past round does not fit this run")
        return past

    async def _mean(
        self, wanted: FetchState, lineage_hash: bytes, past: PastRound, outer: OuterMethod
    ) -> tuple[EncodedVector, tuple[Chunk, ...]]:
        shards = itertools.pairwise(itertools.accumulate(past.shards, initial=0))
        spans = [span for ends in shards for span in chunk_spans(slice(*ends), CHUNK_ELEMENTS)]
        own_codec = await self._thread.run_own(outer.codec_of, wanted.fragment)
        of_proposals = own_codec or codecs.CODECS[self._replica.spec.codec]
        codec, chunks = codecs.codec_of_means(of_proposals, len(past.members)), []
        for index, span in enumerate(spans):
            request = encode(RoundWanted(wanted.fragment, lineage_hash, index))
            answer = await self._caller.call(
                wanted.peer, REPLAY_SERVICE, request, deadline_s=_CHUNK_S
            )
            chunks.append(tuple(answer.tensors))
            with self._caller.guard.blaming(wanted.peer):
                await self._thread.run_own(
                    codecs.decode_untrusted,
                    codecs.codec_at(codec, span.start),
                    chunks[-1],
                    span.stop - span.start,
                )
        with self._caller.guard.blaming(wanted.peer):
            if await self._thread.run_own(digest_of, chunks) != past.digest:
                raise RemoteProtocolError("a past mean does not match its hash")
        return EncodedVector(codec, spans, chunks), tuple(chunks)


def _leads_to(kept: _Rounds, lineage_hash: bytes, hashes: Sequence[bytes]) -> bool:
    """Tell whether kept rounds lead from a state to one of `hashes`, and not into an abandoned fork."""
    for _ in kept:
        if lineage_hash not in kept:
            break
        if (lineage_hash := kept[lineage_hash][0].line) in hashes:
            return True
    return False

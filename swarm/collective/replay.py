"""Catching up from the compressed means of missed rounds, instead of fetching the whole state.

The result is a state like a fetched one, and passes the same tests before it is adopted.
"""

from __future__ import annotations

import itertools
import logging
from collections import defaultdict
from contextlib import suppress
from typing import Final

from torch import Tensor

from murmura.protocols.collective.events import FetchState
from murmura.protocols.collective.messages import HISTORY_MAX, decode_untrusted
from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.replay import PastRound, RoundWanted
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import encode
from murmura.swarm.averaging import codecs
from murmura.swarm.averaging.all_reduce import CHUNK_ELEMENTS, Averaged
from murmura.swarm.averaging.encoded import EncodedVector
from murmura.swarm.averaging.exchange import Chunk, digest_of
from murmura.swarm.averaging.parts import chunk_spans
from murmura.swarm.calls import CALL_FAILURES, Answer, Incoming, Refusal
from murmura.swarm.collective.holder import History, Holder
from murmura.swarm.collective.method import OuterMethod
from murmura.swarm.hosting.errors import NonFiniteError
from murmura.swarm.resources import Resources

log = logging.getLogger(__name__)

REPLAY_SERVICE: Final = "replay"
ROUNDS_KEPT: Final = HISTORY_MAX - 1
_BYTES_PER_PARAMETER_MAX: Final = 2
_HEADER_S: Final = 8.0
_CHUNK_S: Final = 120.0


class Replay:
    """Both sides, for a method with a codec of its own.

    Args:
      steps: of the run.
    """

    def __init__(
        self, resources: Resources, holder: Holder, codec: codecs.Codec, steps: int
    ) -> None:
        self._caller, self._thread = resources.caller, resources.codec
        self._holder, self._codec, self._steps = holder, codec, steps
        self._kept: dict[int, dict[bytes, tuple[PastRound, tuple[Chunk, ...]]]] = defaultdict(dict)
        """By fragment, and by the state before the round."""
        self.rounds_replayed = 0

    async def record(
        self, fragment: int, history: History, rates: OuterRates | None, averaged: Averaged
    ) -> None:
        """Keep a round that has been applied."""
        past = PastRound(
            version=history.version,
            line=history.lines[0],
            members=history.members,
            shards=tuple(shard.stop - shard.start for shard in averaged.shards),
            digest=await self._thread.run_own(digest_of, averaged.chunks),
            rates=rates,
            plan=history.plan,
        )
        kept = self._kept[fragment]
        kept[history.lines[1]] = past, averaged.chunks
        size = sum(tensor.data.nbytes for chunk in averaged.chunks for tensor in chunk)
        rounds = min(ROUNDS_KEPT, _BYTES_PER_PARAMETER_MAX * sum(past.shards) // size)
        while len(kept) > rounds:
            del kept[next(iter(kept))]

    async def answer(self, incoming: Incoming) -> Answer:
        """Answer with nothing if the state is our newest."""
        wanted = decode_untrusted(RoundWanted, incoming.message)
        if wanted.fragment >= len(self._holder.histories):
            raise RemoteProtocolError("there is no such fragment")
        lines, kept = self._holder.histories[wanted.fragment].lines, self._kept[wanted.fragment]
        if wanted.line == lines[0] and wanted.chunk is None:
            return Answer()
        if wanted.line not in kept or kept[wanted.line][0].line not in lines:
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
        try:
            while rounds < ROUNDS_KEPT and (past := await self._next_round(wanted, history)):
                mean = await self._mean(wanted, history.lines[0], past)
                await self._thread.run_own(self._step, outer, fragment, mean, past)
                lines = (past.line, *history.lines)[:HISTORY_MAX]
                history, rounds = History(past.version, lines, past.members, past.plan), rounds + 1
        except (*CALL_FAILURES, NonFiniteError) as error:
            log.info("rounds not replayed: peer=%s reason=%s", wanted.peer, error)
            return None
        if not rounds:
            return None
        self.rounds_replayed += rounds
        return await self._thread.run_own(lambda: outer.state(fragment, copy=False)), history

    async def _next_round(self, wanted: FetchState, history: History) -> PastRound | None:
        """Return the donor's next round. If there are witnesses, one of them must confirm it."""
        request = RoundWanted(wanted.fragment, history.lines[0])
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
            fits = sum(past.shards) == self._holder.fragments.size(request.fragment)
            if not fits or {bool(past.plan), bool(past.rates)} != {bool(self._holder.spec.recipe)}:
                raise RemoteProtocolError("a past round does not fit this run")
        return past

    async def _mean(self, wanted: FetchState, line: bytes, past: PastRound) -> EncodedVector:
        shards = itertools.pairwise(itertools.accumulate(past.shards, initial=0))
        spans = [span for ends in shards for span in chunk_spans(slice(*ends), CHUNK_ELEMENTS)]
        codec, chunks = codecs.codec_of_means(self._codec, len(past.members)), []
        for index, span in enumerate(spans):
            request = encode(RoundWanted(wanted.fragment, line, index))
            answer = await self._caller.call(
                wanted.peer, REPLAY_SERVICE, request, deadline_s=_CHUNK_S
            )
            chunks.append(tuple(answer.tensors))
            with self._caller.guard.blaming(wanted.peer):
                await self._thread.run_own(
                    codecs.decode_untrusted, codec, chunks[-1], span.stop - span.start
                )
        with self._caller.guard.blaming(wanted.peer):
            if await self._thread.run_own(digest_of, chunks) != past.digest:
                raise RemoteProtocolError("a past mean does not match its hash")
        return EncodedVector(codec, spans, chunks)

    def _step(
        self, outer: OuterMethod, fragment: int, mean: EncodedVector, past: PastRound
    ) -> None:
        outer.step(fragment, mean[:], last=past.version >= self._steps, rates=past.rates)

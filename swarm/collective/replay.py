"""Catching up from the compressed means of missed rounds, instead of fetching the whole state.

The result is a state like a fetched one, and passes the same tests before it is adopted.
"""

from __future__ import annotations

import functools
import itertools
import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import trio
from torch import Tensor

from murmura.protocols.averaging.messages import MEMBERS_MAX
from murmura.protocols.collective.events import FetchState
from murmura.protocols.collective.messages import HISTORY_MAX
from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.replay import PastRound, RoundWanted
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import encode_for_peers
from murmura.protocols.wire.formats import plain
from murmura.swarm.collective.methods.base import OuterMethod
from murmura.swarm.collective.past_rounds import UNHASHED, KeptRound, PastRounds
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.collective.replica.rounds import Mean
from murmura.swarm.runtime.averaging import codecs
from murmura.swarm.runtime.averaging.all_reduce import CHUNK_ELEMENTS
from murmura.swarm.runtime.averaging.encoded import EncodedVector
from murmura.swarm.runtime.averaging.exchange import IN_FLIGHT, digest_of
from murmura.swarm.runtime.averaging.parts import chunk_spans
from murmura.swarm.runtime.averaging.tools import Chunk
from murmura.swarm.runtime.calls import CALL_FAILURES, Answer, Incoming, Refusal
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.chunks import CHUNK_BYTES_PER_S_MIN
from murmura.swarm.runtime.state.transfer import run_sized

log = logging.getLogger(__name__)

REPLAY_SERVICE: Final = "replay"
_SPARE_BYTES: Final = 64 << 20
"""The least memory for the past rounds of all fragments. A node with spare memory takes more."""
_SPARE_BYTES_PER_PARAMETER: Final = 2
"""The same for a method with its own codec, if that is more."""
_HEADER_S: Final = 8.0
_HASHED_PER_S: Final = 100e6
"""Parameters. A member hashes a mean when it is first asked for it."""
REPLAY: Final = Rpc(
    REPLAY_SERVICE, plain(RoundWanted), plain(PastRound, encode_for_peers).or_none()
)
_REPLAY_CHUNK: Final = replace(REPLAY, timeout_s=120.0, rate_min=CHUNK_BYTES_PER_S_MIN)


def can_replay(replica: Replica) -> bool:
    """Tell whether means are compressed. Otherwise two of them are as large as the state."""
    means = codecs.codec_of_means(codecs.CODECS[replica.spec.codec])
    return bool(replica.outer.codec) or not means.direct


class Replay:
    """Serves and replays past rounds, if `can_replay`.

    Args:
      steps: the run's length.
      folder: for rounds that do not fit in memory while a member needs them.
    """

    def __init__(
        self, resources: Resources, replica: Replica, steps: int, folder: Path | None = None
    ) -> None:
        self._caller = resources.caller
        self._thread = resources.codec
        self._replica = replica
        self._steps = steps
        self._rounds_kept = replica.traits.rounds_kept or HISTORY_MAX - 1
        self._memory_bytes = max(_SPARE_BYTES, replica.cache_bytes)
        self._kept = [self._new_rounds(index, folder) for index in range(len(replica.fragments))]
        self._replayed: dict[int, PastRounds] = {}
        """By fragment: the rounds that led to a fetched state. They are kept if it is adopted."""
        self.rounds_replayed = 0

    def _new_rounds(self, fragment: int, folder: Path | None) -> PastRounds:
        outer = self._replica.outer
        parameters = self._replica.fragments.size(fragment)
        memory_bytes = self._memory_bytes * parameters // len(outer.parameters)
        if outer.codec:
            memory_bytes = max(memory_bytes, _SPARE_BYTES_PER_PARAMETER * parameters)
        return PastRounds(self._rounds_kept, memory_bytes, folder)

    def record(self, fragment: int, before: History, rates: OuterRates | None, mean: Mean) -> None:
        """Keep the round that has just been applied to `before`. Call `trim` afterwards."""
        history = self._replica.histories[fragment]
        kept = self._kept[fragment]
        if not set(before.members) <= set(history.members):
            kept.expect_request()
        past = PastRound(
            version=history.version,
            line=history.hashes[0],
            members=history.members,
            shards=tuple(shard.stop - shard.start for shard in mean.shards),
            digest=UNHASHED,
            rates=rates,
            plan=history.plan,
            departed=mean.departed,
        )
        kept.add(history.hashes[1], KeptRound(past, mean.chunks))

    async def trim(self, fragment: int) -> None:
        await self._kept[fragment].trim()

    def expect_request(self) -> None:
        """A peer is downloading our state, and will need the rounds that pass meanwhile."""
        for kept in self._kept:
            kept.expect_request()

    def is_expected(self, fragment: int) -> bool:
        """Tell whether a peer is likely to ask for the next round."""
        return self._kept[fragment].is_expected

    async def encoded(self, mean: Mean) -> Mean:
        """Round a lone peer's update as a group would, so that it can be replayed."""
        size = self._replica.outer.parameters.nbytes
        length = len(mean.vector[:])
        codec = codecs.codec_of_means(codecs.CODECS[self._replica.spec.codec])
        spans = list(chunk_spans(slice(0, length), CHUNK_ELEMENTS))

        def encode() -> tuple[Chunk, ...]:
            chunks = []
            for span in spans:
                chunks.append(codec.encode(block := mean.vector[span]))
                spool.release(block)
            return tuple(chunks)

        chunks = await run_sized(self._thread, size, encode)
        vector = EncodedVector(codec, spans, chunks)
        return replace(mean, vector=vector, shards=(slice(0, length),), chunks=chunks)

    def adopted(self, fragment: int) -> None:
        """The state that was fetched last is now ours, so others can replay its rounds from us."""
        if replayed := self._replayed.pop(fragment, None):
            for lineage_hash, kept in replayed.rounds.items():
                self._kept[fragment].add(lineage_hash, kept)

    @REPLAY.handler
    async def answer(self, incoming: Incoming, wanted: RoundWanted) -> PastRound | Answer | None:
        """Serve the round that followed a state. The response is empty if that state is our newest."""
        if wanted.fragment >= len(self._replica.histories):
            raise RemoteProtocolError("there is no such fragment")
        hashes = self._replica.histories[wanted.fragment].hashes
        rounds = self._kept[wanted.fragment]
        if wanted.line == hashes[0] and wanted.chunk is None:
            return None
        if not rounds.leads_to(wanted.line, hashes):
            raise Refusal("not-here", "this peer does not have that round")
        kept = rounds.rounds[wanted.line]
        if wanted.chunk is not None and wanted.chunk >= kept.count:
            raise RemoteProtocolError("there is no such chunk")
        rounds.expect_request()
        incoming.timeout.deadline = math.inf  # only local work, which grows with the model
        try:
            if wanted.chunk is None:
                return await run_sized(self._thread, kept.size_bytes, kept.described)
            if kept.is_spooled:
                return REPLAY.answer(None, await self._thread.run_own(kept.chunk, wanted.chunk))
        except OSError as error:
            raise Refusal("not-here", "this peer cannot read that round") from error
        return REPLAY.answer(None, kept.chunk(wanted.chunk))

    async def is_offered(self, wanted: FetchState, history: History) -> bool:
        """Tell whether the donor has the round after ours, before a large state is copied for it."""
        with suppress(*CALL_FAILURES):
            return await self._next_round(wanted, history) is not None
        return False

    async def catch_up(
        self, wanted: FetchState, history: History, outer: OuterMethod
    ) -> tuple[dict[str, Tensor], History] | None:
        """Advance a copy of our state to the donor's. None if that is not possible."""
        fragment = wanted.fragment
        rounds = 0
        self._replayed.pop(fragment, None)
        replayed = self._new_rounds(fragment, None)
        try:
            while rounds < self._rounds_kept and (past := await self._next_round(wanted, history)):
                hashes = (past.line, *history.hashes)[:HISTORY_MAX]
                if wanted.lineage_hash in history.hashes and wanted.lineage_hash not in hashes:
                    break  # the core would no longer recognize the state that it asked for
                after = History(past.version, hashes, past.members, past.plan)
                mean, chunks = await self._mean(wanted, history.hashes[0], past, outer)
                step = functools.partial(
                    self._replica.step_outer,
                    outer,
                    fragment,
                    mean,
                    history,
                    after,
                    last=past.version >= self._steps,
                    rates=past.rates,
                )
                await self._thread.run_own(step)
                replayed.add(history.hashes[0], KeptRound(past, chunks))
                history = after
                rounds = rounds + 1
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
        deadline_s = _HEADER_S + self._replica.fragments.size(request.fragment) / _HASHED_PER_S
        past = await REPLAY.ask(self._caller, peer, request, timeout_s=deadline_s)
        if past is None:
            return None
        with self._caller.guard.blaming(peer):
            fits = sum(past.shards) == self._replica.mean_size(request.fragment, len(past.members))
            fits &= len(past.members) + past.departed <= MEMBERS_MAX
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
        codec = codecs.codec_of_means(of_proposals, len(past.members) + past.departed)
        chunks = await self._chunks(wanted, lineage_hash, codec, spans)
        with self._caller.guard.blaming(wanted.peer):
            if await run_sized(self._thread, sum(past.shards), digest_of, chunks) != past.digest:
                raise RemoteProtocolError("a past mean does not match its hash")
        return EncodedVector(codec, spans, chunks), tuple(chunks)

    async def _chunks(
        self, wanted: FetchState, lineage_hash: bytes, codec: codecs.Codec, spans: Sequence[slice]
    ) -> list[Chunk]:
        """Fetch and check the chunks of a mean, several at a time. Raises one of CALL_FAILURES."""
        chunks: list[Chunk] = [()] * len(spans)
        pending = enumerate(spans)
        failures = list[Exception]()

        async def fetch() -> None:
            try:
                for index, span in pending:
                    request = RoundWanted(wanted.fragment, lineage_hash, index)
                    answer = await _REPLAY_CHUNK.exchange(self._caller, wanted.peer, request)
                    chunks[index] = tuple(answer.tensors)
                    with self._caller.guard.blaming(wanted.peer):
                        await self._thread.run_own(
                            codecs.decode_untrusted,
                            codecs.codec_at(codec, span.start),
                            chunks[index],
                            span.stop - span.start,
                        )
            except CALL_FAILURES as error:
                failures.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in spans[:IN_FLIGHT]:
                nursery.start_soon(fetch)
        if failures:
            raise failures[0]
        return chunks

"""Fetches a finished mean from a member that holds it."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import trio
from torch import Tensor

from murmura.protocols.averaging.calls import MeanCall
from murmura.protocols.averaging.events import FetchMean
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.swarm.runtime.averaging.codecs import Codec, codec_at, decode_untrusted
from murmura.swarm.runtime.averaging.commitments import Committer, OwnUpdate
from murmura.swarm.runtime.averaging.cut import Cut
from murmura.swarm.runtime.averaging.exchange import Chunks, ExchangeFailedError, Mean, digest_of
from murmura.swarm.runtime.averaging.rpcs import AVERAGING
from murmura.swarm.runtime.averaging.tools import Bytes, Chunk, Tools, buffers_for, byte_count
from murmura.swarm.runtime.calls import CALL_FAILURES
from murmura.swarm.runtime.calls.deadline import ProgressDeadline
from murmura.swarm.runtime.hosting.progress import advance


async def fetch_mean(
    tools: Tools,
    effect: FetchMean,
    elements: int,
    count: Bytes,
    own: OwnUpdate | None = None,
    received: Chunks | None = None,
) -> Mean:
    """Fetch a finished mean, trying each holder. Raises ExchangeFailedError, naming the last.

    Args:
      own: a mean that is far from it is refused.
      received: from our own exchange. Chunks that match the mean's hashes are not fetched.
    """
    cut = Cut(effect, elements, tools)
    if received is None or tools.committer is not None:  # signatures come with the chunks
        received = {}
    failure: ExchangeFailedError | None = None
    for holder in effect.holders:
        pace = tools.pace(len(list(cut.owned())), effect.deadline_s)
        try:
            with trio.move_on_after(effect.deadline_s), pace.scope:
                mean = await _fetch_from(tools, effect, cut, holder, count, pace, received=received)
                if own is not None and await tools.codec_thread.run_own(_is_far, own, mean, cut):
                    raise ExchangeFailedError(holder, "its mean is far from our outer gradient")
                return mean
            failure = ExchangeFailedError(holder, "timed out waiting for its mean")
        except ExchangeFailedError as error:
            failure = error
    assert failure is not None
    raise failure


def _is_far(own: OwnUpdate, mean: Mean, cut: Cut) -> bool:
    assert isinstance(mean.values, Tensor)
    return any(own.is_far_off(mean.values, span) for _, span in cut.owned())


def _owner_signature(
    committer: Committer, effect: FetchMean, part: int, holder: PeerID, signature: Any
) -> bytes:
    """Check that a shard's owner has signed it, or the holder could frame it with a false sum.

    Raises ExchangeFailedError. The holder is not blamed: earlier releases send no signature.
    """
    owner = effect.members[part].peer
    digest = effect.digests[part]
    if not isinstance(signature, bytes) or not committer.take_sum(effect, owner, digest, signature):
        raise ExchangeFailedError(holder, "its mean lacks the signature of a shard's owner")
    return signature


async def _fetch_from(
    tools: Tools,
    effect: FetchMean,
    cut: Cut,
    holder: PeerID,
    count: Bytes,
    pace: ProgressDeadline,
    *,
    received: Chunks,
) -> Mean:
    values = tools.memory_for_mean(cut.elements)
    parts: list[tuple[Chunk, ...]] = []
    signatures: dict[int, bytes] = {}

    async def fetch(part: int, chunk: int, span: slice) -> Chunk:
        answer = await AVERAGING.exchange(
            tools.caller,
            holder,
            MeanCall(effect.round_id, effect.exchange, part, chunk),
            timeout_s=effect.deadline_s,
            into=buffers_for(cut.mean_codec, span),
        )
        if tools.committer is not None and chunk == 0:
            signatures[part] = _owner_signature(
                tools.committer, effect, part, holder, answer.message
            )
        tensors = tuple(answer.tensors)
        count.received += byte_count(tensors)
        pace.moved(1)
        return tensors

    for part, (owner, index) in enumerate(cut.present.items()):
        spans = cut.chunks[index]
        digest = effect.digests[part]
        ours = [received.get((owner, span.start, span.stop)) for span in spans]
        try:
            chunks = [ours[at] or await fetch(part, at, span) for at, span in enumerate(spans)]
            if any(ours) and await tools.codec_thread.run_own(digest_of, chunks) != digest:
                for at in itertools.compress(range(len(spans)), ours):
                    chunks[at] = await fetch(part, at, spans[at])
            with tools.caller.guard.blaming(holder):
                await tools.codec_thread.run_own(
                    _take_part, cut.mean_codec, values, spans, chunks, digest
                )
        except CALL_FAILURES as error:
            raise ExchangeFailedError(holder, str(error)) from error
        parts.append(tuple(chunks))
    return Mean.of(effect.exchange, effect.digests, cut, tuple(parts), values, signatures)


def _take_part(
    codec: Codec,
    values: Tensor | None,
    spans: Sequence[slice],
    chunks: Sequence[Chunk],
    digest: bytes,
) -> None:
    """Validate and store one shard of a fetched mean. Raises RemoteProtocolError."""
    for span, tensors in zip(spans, chunks, strict=True):
        decoded = decode_untrusted(codec_at(codec, span.start), tensors, span.stop - span.start)
        if values is not None:
            values[span] = decoded
        advance()
    if digest_of(chunks) != digest:
        raise RemoteProtocolError("sent a mean that does not match the agreed hash")

"""Answer the `generate` service for the stage that this node hosts."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import outcome
import trio
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.run.model import LayeredModelSpec
from murmura.protocols.staged_inference.calls import Call, FeedCall, ReleaseCall, Shapes
from murmura.protocols.staged_inference.priority import Priority
from murmura.protocols.staged_inference.sessions import RefusedError, Sessions
from murmura.protocols.status.pipeline import GenerationStatus
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.kinds.models.base import Cache
from murmura.swarm.results.staged_inference.decoder import CacheSize, Decoder, Fed, NextToken
from murmura.swarm.results.staged_inference.rpcs import GENERATE
from murmura.swarm.results.staged_inference.tensors import check_untrusted
from murmura.swarm.runtime.calls import Answer, Incoming, Refusal, WireTensor
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.errors import BusyError, ClosedError, NonFiniteError
from murmura.swarm.runtime.hosting.memory import is_device_full
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.state.checkpoint import CheckpointRefusedError

log = logging.getLogger(__name__)

_SWEEP_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class Retained:
    """A stage's share of the model with the lowest validation loss."""

    step: int
    load: Callable[[], Tensor]
    """Returns its parameters (n,). Blocks, and raises CheckpointRefusedError."""


@dataclass(frozen=True, slots=True)
class Hosting:
    """A stage whose parameters are those of a committed step."""

    hosted: HostedModule
    stage: int
    term: int
    is_host: Callable[[PeerID], bool]
    """Whether a member hosts any stage."""
    best: Retained | None = None


@dataclass(slots=True)
class _Served:
    """What is discarded when the node replaces its stage."""

    hosted: weakref.ref[HostedModule]
    sessions: Sessions[Cache]
    decoder: Decoder
    size: CacheSize | None = None


class GenerationServer:
    """Used on the event loop, except for `before_step`.

    Args:
      hosting: returns the stage, or None while there is none.
      refuses_work: why the node takes no work now, or None.
      cache_bytes: the quota for KV caches; 0 opts out.
    """

    def __init__(
        self,
        model: LayeredModelSpec,
        shapes: Shapes,
        compute: ComputeThread,
        *,
        hosting: Callable[[], Hosting | None],
        refuses_work: Callable[[], str | None],
        cache_bytes: int,
        folder: Path | None,
    ) -> None:
        self._model = model
        self._shapes = shapes
        self._compute = compute
        self._hosting = hosting
        self._refuses_work = refuses_work
        self._cache_bytes = cache_bytes
        self._folder = folder
        self._served: _Served | None = None
        self._unavailable = (
            "" if cache_bytes else "this node was started with `murmura run --no-generate`"
        )
        self._tokens = 0
        self._priority = Priority()

    def status(self) -> GenerationStatus:
        served = self._served
        return {
            "generation_sessions": len(served.sessions) if served else 0,
            "generation_cache_bytes": served.sessions.cache_bytes if served else 0,
            "generation_weight_copies": len(served.decoder.copies) if served else 0,
            "generation_tokens": self._tokens,
        }

    async def run(self) -> None:
        """Free expired sessions and unused copies until cancelled."""
        while True:
            await trio.sleep(_SWEEP_S)
            if self._served is not None:
                self._served.sessions.expire(trio.current_time())
                if not self._served.sessions.uses_untuned:
                    self._served.decoder.untuned = None
                if set(self._served.decoder.copies) - self._served.sessions.steps:
                    await self._compute.run_own(_prune, self._served)

    def before_step(self, hosted: HostedModule) -> None:
        """Keep the parameters if a session needs them. On the compute thread."""
        if (served := self._served) is not None and served.hosted() is hosted:
            _prune(served)
            if hosted.version in served.sessions.steps:
                served.decoder.keep(hosted)

    @GENERATE.handler
    async def answer(self, incoming: Incoming, call: Call) -> Answer:
        """The handshake has checked that the peer belongs to the run."""
        return await self.serve(incoming.peer, call, incoming.tensors)

    async def serve(self, peer: PeerID, call: Call, tensors: Sequence[WireTensor]) -> Answer:
        """Raises Refusal and RemoteProtocolError."""
        try:
            return await self._serve(peer, call, tensors)
        except RefusedError as error:
            raise Refusal(error.code, str(error)) from error
        except DataError as error:
            self._unavailable = "this model cannot use a KV cache in stages; use `murmura export`"
            log.warning("generation is off: %s", error)
            raise Refusal("not-here", self._unavailable) from error
        except NonFiniteError as error:
            raise Refusal("diverged", str(error)) from error
        except RuntimeError as error:
            if not is_device_full(error):
                raise
            raise Refusal("busy", "this node is out of memory") from error
        except (BusyError, ClosedError) as error:
            raise Refusal("failed", str(error)) from error

    async def _serve(self, peer: PeerID, call: Call, tensors: Sequence[WireTensor]) -> Answer:
        if isinstance(call, ReleaseCall):
            if self._served is not None:
                self._served.sessions.release(peer, call.session)
                self._reserve(self._served)
            return Answer()
        if self._unavailable:
            raise Refusal("not-here", self._unavailable)
        if (reason := self._refuses_work()) is not None:
            raise Refusal("draining", reason)
        hosting = self._hosting()
        if hosting is None or hosting.stage != call.stage:
            raise Refusal("failed", f"this node has not loaded stage {call.stage}")
        if hosting.term != call.weights.term:
            raise Refusal("step-passed", "the run has restarted from a checkpoint")
        served = self._served_for(hosting)
        hosted = hosting.hosted
        if isinstance(call, FeedCall):
            return Answer(None, await self._feed(served, hosted, peer, call, tensors))
        best = hosting.best
        served.sessions.hold(
            trio.current_time(),
            peer,
            call,
            step=hosted.version,
            hosts=hosting.is_host(peer),
            retained=best.step if best else None,
        )
        if best and best.step == call.weights.step:
            await self._compute.run(_restore, served.decoder, best)
        return GENERATE.answer(True)

    def _reserve(self, served: _Served) -> None:
        until_s = served.sessions.urgent_until_s
        self._compute.reserve(self._priority.reserve(trio.current_time(), until_s))

    def _served_for(self, hosting: Hosting) -> _Served:
        hosted = hosting.hosted
        if self._served is None or self._served.hosted() is not hosted:
            self._served = _Served(
                weakref.ref(hosted),
                Sessions(bytes_max=self._cache_bytes, parameter_bytes=hosted.flat.nbytes),
                Decoder(self._model, self._shapes, hosting.stage, self._folder),
            )
        return self._served

    async def _feed(
        self,
        served: _Served,
        hosted: HostedModule,
        peer: PeerID,
        call: FeedCall,
        tensors: Sequence[WireTensor],
    ) -> Sequence[WireTensor]:
        shapes = self._shapes
        sessions = served.sessions
        check_untrusted(
            tensors, shapes.inputs(call.stage, call.count, call.sent_as), shapes.vocabulary
        )
        if max(call.targets, default=0) >= shapes.vocabulary:
            raise RemoteProtocolError("a target is outside the model's vocabulary")
        if served.size is None:
            served.size = await self._compute.run(served.decoder.measure, hosted)
        size = served.size
        if call.position + call.count > size.context:
            raise Refusal("not-here", f"the model's context is {size.context} tokens")
        session = sessions.begin(peer, call, step=hosted.version, token_bytes=size.token_bytes)
        run = self._compute.run_urgent if call.urgent else self._compute.run
        cache = None
        try:
            self._reserve(served)
            if session.cache and call.count == 1 and not (call.urgent or call.revision):
                token = NextToken(session.cache, call, tensors)
                cache, output = await self._feed_in_batch(served.decoder, hosted, peer, token)
            else:
                cache, output = await run(
                    served.decoder.feed, hosted, session.cache, call, tensors, session.discarded
                )
        finally:
            sessions.finish(trio.current_time(), session, cache)
            self._reserve(served)
        self._tokens += call.count
        return output

    async def _feed_in_batch(
        self, decoder: Decoder, hosted: HostedModule, peer: PeerID, token: NextToken
    ) -> Fed:
        """A batch fails as a whole, so it has the sessions of only one peer."""

        def feed(tokens: Sequence[NextToken]) -> list[outcome.Value[Fed]]:
            found = decoder.feed_together(hosted, tokens, bytes_max=self._cache_bytes // 2)
            return [outcome.Value(each) for each in found]

        key = decoder, peer, token.call.weights
        return await self._compute.run_joined(feed, token, key=key, size=0)


def _restore(decoder: Decoder, best: Retained) -> None:
    try:
        if best.step not in decoder.copies:
            decoder.copies[best.step] = best.load()
    except CheckpointRefusedError as error:
        raise RefusedError("step-passed", f"the weights of step {best.step} are gone") from error


def _prune(served: _Served) -> None:
    served.decoder.prune(served.sessions.steps)

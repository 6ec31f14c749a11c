"""Downloads the chunks of a manifest from several donors in parallel. Does not import torch.

The caller provides the destination, in memory or in a file.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.models.state_calls import STATE_SERVICE, StateCall, StateReply
from murmura.swarm.runtime.calls import (
    CALL_FAILURES,
    Caller,
    CallError,
    CallTimeoutError,
    WireTensor,
)
from murmura.swarm.runtime.calls.rpc import Response
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.fetch import ChunkRequest, FetchPlan
from murmura.swarm.runtime.state.manifest import Manifest, manifest_untrusted
from murmura.swarm.runtime.state.rpcs import STATE

log = logging.getLogger(__name__)

_CHUNK_S = 20.0
CHUNK_BYTES_PER_S_MIN = 4096.0
"""Each chunk in flight may be this slow: it shares the donor's uplink with others, and with rounds."""
_MANIFEST_S = 10.0
PREPARE_BYTES_PER_S = 10e6
"""The slowest that a donor may copy and hash a state."""
_NO_VERSION = (1 << 62) - 1
_STALLED_S = 120.0
"""A fetch fails after this long without a new chunk, which bounds the wait for busy donors."""


class FetchError(Exception):
    """No donor could provide the state. Retryable, because membership keeps changing."""


class Target(Protocol):
    """The destination of the chunks."""

    def chunk(self, index: int) -> memoryview:
        """Return the buffer of one chunk. Its contents are valid only after the hash check."""
        ...


class ChunkFetch:
    """Fetches one part at one version.

    Args:
      version: None selects the donor's newest.
      service: The service to fetch from.
      progress: Called with (bytes done, total bytes).
      prepare_s: Extra time for a donor to build the manifest, as long as it responds to probes.
    """

    def __init__(
        self,
        caller: Caller,
        codec: ComputeThread,
        *,
        part: str,
        version: int | None,
        service: str = STATE_SERVICE,
        progress: Callable[[int, int], None] = lambda done, total: None,
        prepare_s: float = 0.0,
    ) -> None:
        self._prepare_s = prepare_s
        self._caller = caller
        self._codec = codec
        self._part = part
        self._version = version
        self._manifests = replace(STATE, name=service, timeout_s=_MANIFEST_S)
        self._chunks = replace(
            STATE, name=service, timeout_s=_CHUNK_S, rate_min=CHUNK_BYTES_PER_S_MIN
        )
        self._progress = progress

    async def manifest(self, donors: Sequence[PeerID]) -> tuple[PeerID, Manifest]:
        """Return the first donor to provide a manifest, and that manifest. Raises FetchError."""
        problem = "there is no donor"
        for donor in donors:
            try:
                manifest = await self._manifest_of(donor, self._version)
            except CALL_FAILURES as error:
                problem = str(error)
                log.info("donor skipped: peer=%s reason=%s", donor, problem)
                continue
            if manifest.part == self._part and self._version in (None, manifest.version):
                return donor, manifest
            problem = "the donor sent the manifest of another part or version"
        raise FetchError(f"no manifest of {self._part}: {problem}")

    async def confirm(self, manifest: Manifest, witnesses: Sequence[PeerID]) -> list[PeerID]:
        """Return the witnesses that hold this exact state. Those that are ahead or silent abstain.

        Raises FetchError if more peers hold a different state than this one, counting its donor.
        """
        roots: dict[PeerID, bytes] = {}

        async def ask(witness: PeerID) -> None:
            with suppress(*CALL_FAILURES):
                roots[witness] = (await self._manifest_of(witness, manifest.version)).root

        async with trio.open_nursery() as nursery:
            for witness in witnesses:
                nursery.start_soon(ask, witness)
        same = [witness for witness, root in roots.items() if root == manifest.root]
        others = Counter(root for root in roots.values() if root != manifest.root)
        if others and max(others.values()) > 1 + len(same):
            raise FetchError(f"most members have a different state of {self._part} than its donor")
        return same

    async def _manifest_of(self, donor: PeerID, version: int | None) -> Manifest:
        """Ask one donor for its manifest. Raises one of CALL_FAILURES."""
        call = StateCall(part=self._part, version=version)
        answer: Response[StateReply] | Exception = CallTimeoutError(
            donor, self._manifests.name, _MANIFEST_S
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cancel_if_silent, donor, nursery.cancel_scope)
            try:
                answer = await self._manifests.exchange(
                    self._caller, donor, call, timeout_s=_MANIFEST_S + self._prepare_s
                )
            except CALL_FAILURES as error:
                answer = error  # raised outside, where it is not wrapped in a group
            nursery.cancel_scope.cancel()
        if isinstance(answer, Exception):
            raise answer
        with self._caller.guard.blaming(donor):
            raw = _one_tensor_untrusted(answer)
            return await self._codec.run_own(manifest_untrusted, raw, answer.message.root)

    async def _cancel_if_silent(self, donor: PeerID, scope: trio.CancelScope) -> None:
        """Probe with a version that does not exist, which a running donor refuses immediately."""
        probe = StateCall(part=self._part, version=_NO_VERSION, chunk=0)
        with suppress(*CALL_FAILURES):
            while True:
                await trio.sleep(_MANIFEST_S)
                with suppress(CallError):
                    await self._manifests.ask(self._caller, donor, probe)
        scope.cancel()

    async def run(self, plan: FetchPlan, target: Target, manifest: Manifest) -> None:
        """Fetch the plan's missing chunks into the target. Raises FetchError if no donor has them."""
        async with trio.open_nursery() as nursery:
            arrived = trio.Event()
            before = 0
            stalled_at_s = trio.current_time() + _STALLED_S
            asked_s: dict[ChunkRequest, float] = {}

            async def ask(request: ChunkRequest) -> None:
                asked_s[request] = trio.current_time()
                await self._chunk(plan, target, manifest, request)
                asked_s.pop(request, None)
                arrived.set()

            while not (plan.done or plan.stuck):
                for request in plan.next_requests(trio.current_time()):
                    nursery.start_soon(ask, request)
                wake_s = plan.wake_at_s()
                with trio.move_on_at(min(stalled_at_s, math.inf if wake_s is None else wake_s)):
                    await arrived.wait()
                arrived = trio.Event()
                if plan.bytes_done > before:
                    before = plan.bytes_done
                    stalled_at_s = trio.current_time() + _STALLED_S
                elif trio.current_time() >= stalled_at_s:
                    # A request that has outlived its first deadline is receiving data.
                    if min(asked_s.values(), default=math.inf) > trio.current_time() - _CHUNK_S:
                        break
                    stalled_at_s = trio.current_time() + _CHUNK_S
                self._progress(plan.bytes_done, manifest.byte_count)
            nursery.cancel_scope.cancel()  # a duplicate chunk may still be in flight
        if plan.stuck:
            blamed = ", ".join(peer.short for peer in plan.blamed) or "nobody"
            raise FetchError(f"every donor failed; invalid data from: {blamed}")
        if not plan.done:
            raise FetchError(f"no donor has sent anything for {_STALLED_S:g} s")

    async def _chunk(
        self, plan: FetchPlan, target: Target, manifest: Manifest, request: ChunkRequest
    ) -> None:
        call = StateCall(part=self._part, version=manifest.version, chunk=request.chunk)
        try:
            answer = await self._chunks.exchange(self._caller, request.donor, call)
            with self._caller.guard.blaming(request.donor):
                data = _one_tensor_untrusted(answer)
        except CallError as error:
            if error.code == "busy":
                wait_s = error.retry_after_s if error.retry_after_s is not None else 1.0
                plan.on_busy(request.donor, request.chunk, retry_at_s=trio.current_time() + wait_s)
            else:
                plan.on_failure(request.donor, request.chunk)
            return
        except CALL_FAILURES:
            plan.on_failure(request.donor, request.chunk)
            return
        if answer.message.root != manifest.root:
            # Its state differs from the manifest donor's. We cannot tell here which one is wrong.
            plan.on_failure(request.donor, request.chunk)
            return
        place = target.chunk(request.chunk)
        matches = await self._codec.run_own(_store, place, data, manifest.chunks[request.chunk])
        if not matches:
            problem = RemoteProtocolError(
                "sent bytes that do not match its manifest", request.donor
            )
            self._caller.guard.fault(request.donor, problem)
        plan.on_checked_chunk(request.donor, request.chunk, matches=matches)


def _store(target: memoryview, data: memoryview, digest: bytes) -> bool:
    if hashlib.sha256(data).digest() != digest or len(data) != len(target):
        return False
    target[:] = data
    return True


def as_bytes_tensor(data: bytes | memoryview) -> WireTensor:
    """Wrap the bytes of a manifest or chunk for sending."""
    return WireTensor(TensorSpec("uint8", (len(data),)), memoryview(data))


def _one_tensor_untrusted(answer: Response[StateReply]) -> memoryview:
    if len(answer.tensors) != 1 or answer.tensors[0].spec.dtype != "uint8":
        raise RemoteProtocolError("a snapshot comes as one tensor of bytes")
    return answer.tensors[0].data

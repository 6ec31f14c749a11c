"""State transfer between peers: the `state` service, and fetching for a joining peer or an export."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import trio
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.models.state_calls import StateCall, StateReply
from murmura.swarm.runtime.calls import Answer, Caller, Incoming, Refusal
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.chunks import (
    PREPARE_BYTES_PER_S,
    ChunkFetch,
    FetchError,
    as_bytes_tensor,
)
from murmura.swarm.runtime.state.fetch import FetchPlan
from murmura.swarm.runtime.state.manifest import CHUNK_BYTES
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.runtime.state.rpcs import STATE
from murmura.swarm.runtime.state.snapshot import Packed, Restore, Snapshot

__all__ = ["Fetch", "FetchError", "FetchedState", "Snapshots"]

Result = TypeVar("Result")

_OFFERED_MAX = 2
"""Snapshots kept for joining peers: the current and the next. One more serves other requests."""


@dataclass(frozen=True, slots=True)
class FetchedState:
    """Verified against its manifest; `root` must still be compared with what the members committed."""

    donor: PeerID
    """The peer that sent the manifest."""
    version: int
    root: bytes
    tensors: Mapping[str, Tensor]
    seconds: float
    byte_count: int


class Snapshots:
    """Serves immutable snapshots of this node's parts through the `state` service.

    Args:
      find: Returns a part by name, while its state is complete and local.
      kept: Returns an externally managed snapshot by part and version.
      asked_max: Number of snapshots kept in memory that were not promised to any peer.
      folder: Directory in which large snapshots are spooled.
      state_lock: Held by all writers of the parts, so snapshots need not wait for the compute thread.
    """

    def __init__(
        self,
        find: Callable[[str], Part | None],
        compute: ComputeThread,
        codec: ComputeThread,
        *,
        kept: Callable[[str, int], Snapshot | None] = lambda name, version: None,
        asked_max: int = 1,
        folder: Path | None = None,
        state_lock: trio.Lock | None = None,
        chunk_bytes: int = CHUNK_BYTES,
    ) -> None:
        self._chunk_bytes = chunk_bytes
        self._folder = folder
        self._state_lock = state_lock
        self._find_part = find
        self._kept = kept
        self._compute = compute
        self._codec = codec
        self._offered: deque[Snapshot] = deque(maxlen=_OFFERED_MAX)
        self._asked: deque[Snapshot] = deque(maxlen=asked_max)
        """Separate from the offered ones, so that readers cannot evict a joining peer's snapshot."""
        self._lock = trio.Lock()

    async def take(self, name: str, *, offered: bool = False) -> Snapshot | None:
        """Return a part's current snapshot, cached per version. None if it is absent or incomplete."""
        async with self._lock:  # local work only: concurrent askers get the same snapshot
            part = self._find_part(name)
            if part is None:
                return None
            snapshot = self.find(name, part.version)
            if snapshot is None:
                if not offered:
                    self._make_room()
                version, packed = await self._copy(part)
                snapshot = await run_sized(
                    self._codec, len(packed.data), packed.hashed, name, version, self._chunk_bytes
                )
            self.keep(snapshot, offered=offered)
            return snapshot

    def _make_room(self) -> None:
        """Evict a large snapshot before its successor is copied, so that the disk never has both."""
        asked = self._asked
        if asked and len(asked) == asked.maxlen and asked[0].spooled is not None:
            asked.popleft()

    async def _copy(self, part: Part) -> tuple[int, Packed]:
        def copy() -> tuple[int, Packed]:
            version, tensors = (part.live or part.snapshot)()
            return version, Packed.of(tensors, self._folder)

        if self._state_lock is None:
            return await self._compute.run_own(copy)
        async with self._state_lock:
            return await trio.to_thread.run_sync(copy, abandon_on_cancel=True)

    def keep(self, snapshot: Snapshot, *, offered: bool) -> None:
        """Serve this snapshot until newer ones evict it."""
        kept = self._offered if offered else self._asked
        if not any(known is snapshot for known in kept):
            kept.append(snapshot)

    def find(self, part: str, version: int) -> Snapshot | None:
        for snapshot in (*self._offered, *self._asked):
            if (snapshot.manifest.part, snapshot.manifest.version) == (part, version):
                return snapshot
        return self._kept(part, version)

    @STATE.handler
    async def answer(self, incoming: Incoming, call: StateCall) -> Answer:
        """Answer one call of the `state` service."""
        incoming.timeout.deadline = math.inf  # only local work, which grows with the model
        snapshot = await self._wanted(call)
        reply = StateReply(version=snapshot.manifest.version, root=snapshot.manifest.root)
        if call.chunk is None:
            return STATE.answer(reply, (as_bytes_tensor(snapshot.manifest.to_bytes()),))
        if call.chunk >= len(snapshot.manifest.chunks):
            raise Refusal("bad-request", f"there are {len(snapshot.manifest.chunks)} chunks")
        if snapshot.spooled is not None:
            data = await self._codec.run_own(snapshot.read, call.chunk)
            return STATE.answer(reply, (as_bytes_tensor(data),))
        return STATE.answer(reply, (as_bytes_tensor(snapshot.chunk(call.chunk)),))

    async def _wanted(self, call: StateCall) -> Snapshot:
        """Find or take the snapshot that is asked for. Raises Refusal."""
        if call.version is not None:
            known = self.find(call.part, call.version)
            if known is not None:
                return known
        part = self._find_part(call.part)
        if part is None:
            raise Refusal("not-here", f"this node does not hold the state of {call.part!a}")
        taken = await self.take(call.part) if call.version in (None, part.version) else None
        if taken is None or call.version not in (None, taken.manifest.version):
            raise Refusal("step-passed", f"no snapshot of version {call.version} is kept here", 1.0)
        return taken


async def run_sized(
    codec: ComputeThread, byte_count: int, work: Callable[..., Result], *args: Any
) -> Result:
    """Make a pass over a state. A large one gets its own thread, so that transfers continue."""
    if spool.is_large(byte_count):
        return await trio.to_thread.run_sync(work, *args, abandon_on_cancel=True)
    return await codec.run_own(work, *args)


class Fetch:
    """Fetches one part's state from donors, several at once, resuming at another when one fails."""

    def __init__(
        self,
        caller: Caller,
        codec: ComputeThread,
        expected: Mapping[str, TensorSpec],
        *,
        part: str,
        version: int | None,
        progress: Callable[[int, int], None] = lambda done, total: None,
        folder: Path | None = None,
        wait_s: float = 0.0,
    ) -> None:
        """Args:
        expected: Names and shapes of the part's tensors.
        version: The version to fetch. None selects the donor's newest.
        progress: Called with (bytes done, total bytes).
        folder: Directory in which a large state is spooled.
        wait_s: How long a donor may be computing before it can take a snapshot.
        """
        self._codec = codec
        self._expected = dict(expected)
        self._folder = folder
        self._byte_count = sum(spec.byte_count for spec in expected.values())
        prepare_s = wait_s + self._byte_count / PREPARE_BYTES_PER_S
        self._chunks = ChunkFetch(
            caller, codec, part=part, version=version, progress=progress, prepare_s=prepare_s
        )

    async def run(
        self, donors: Sequence[PeerID], *, witnesses: Sequence[PeerID] = ()
    ) -> FetchedState:
        """Fetch the state. Raises FetchError if no donor can provide it.

        Args:
          witnesses: Members that vote on the state with the donor. Those that agree also serve chunks.
        """
        began_s = trio.current_time()
        donor, manifest = await self._chunks.manifest(donors)
        if witnesses:
            donors = [donor, *await self._chunks.confirm(manifest, witnesses)]
        try:
            restore = await run_sized(
                self._codec, self._byte_count, Restore, manifest, self._expected, self._folder
            )
        except RemoteProtocolError as error:
            raise FetchError(f"the donors' state does not fit this part: {error}") from error
        plan = FetchPlan(manifest, donors)
        for index in await run_sized(self._codec, self._byte_count, restore.fill_zeros):
            plan.have(index)
        await self._chunks.run(plan, restore, manifest)
        try:
            tensors = await run_sized(self._codec, self._byte_count, restore.finish_untrusted)
        except RemoteProtocolError as error:
            raise FetchError(str(error)) from error
        seconds = trio.current_time() - began_s
        return FetchedState(
            donor, manifest.version, manifest.root, tensors, seconds, manifest.byte_count
        )

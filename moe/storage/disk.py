"""On-disk state of a moe node, so that a run can resume after all its nodes have stopped.

Under `checkpoints`:
- `expert+ffn.0.3/`: the state of a hosted expert, or a backup snapshot with its host's signature.
- `hosts.msgpack`: each expert's known hosts and when last seen, which decides whose signatures count.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Final, TypeAlias

import msgpack
import trio
from torch import Tensor

from murmura.moe.calls.server import Expert
from murmura.moe.planning.info import EXPERT_PREFIX
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec, unpack_untrusted
from murmura.protocols.ids import RunID
from murmura.protocols.moe.messages import (
    HOSTS_MAX,
    Seen,
    SnapshotOffer,
    UIDText,
    signed_bytes,
)
from murmura.protocols.moe.placement import Placement
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.schema import SchemaError, Size, decode, encode
from murmura.protocols.wire.ports import Signer
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.checkpoint import (
    FOLDER,
    MANIFEST_SUFFIX,
    Checkpoint,
    folder_name,
)
from murmura.swarm.runtime.state.part import Part, PartFacts
from murmura.swarm.runtime.state.sealed import FileRefusedError, read_sealed, write_sealed
from murmura.swarm.runtime.state.snapshot import Restore, Snapshot

log = logging.getLogger(__name__)

HOSTS: Final = "hosts.msgpack"
"""Stored with the checkpoints, so that it is set aside with them."""
_LOOK_S: Final = 1.0
"""Interval between checks for pending writes."""
_RETRY_S: Final = 30.0
_FORGET_S: Final = 300.0
"""How long a released expert stays on disk, since its new host may not have saved it yet."""


@dataclass(frozen=True, slots=True)
class Held:
    """A snapshot with its host's signed statement."""

    offer: SnapshotOffer
    snapshot: Snapshot


@dataclass(frozen=True, slots=True)
class Restored:
    """State restored from before this node's restart."""

    seen: Mapping[ExpertUID, Sequence[Seen]]
    held: Mapping[ExpertUID, Held]


@dataclass(frozen=True, slots=True)
class _SeenHosts:
    """One expert's entry in `hosts.msgpack`."""

    uid: UIDText
    hosts: Annotated[tuple[Seen, ...], Size(1, HOSTS_MAX)]
    """Ordered oldest first."""


@dataclass(frozen=True, slots=True)
class _HostsFile:
    experts: tuple[_SeenHosts, ...]


def part_name(uid: ExpertUID) -> str:
    """Return the name of an expert's live state in the `state` service and in checkpoints."""
    return f"{EXPERT_PREFIX}{uid}"


def parameters_name(uid: ExpertUID) -> str:
    """Likewise for its parameters alone, which are only served."""
    return f"{part_name(uid)}/parameters"


def snapshot_name(uid: ExpertUID, generation: int) -> str:
    """Return the name of an expert's snapshots. Two copies may share a version, but not a generation."""
    return f"{part_name(uid)}@{generation}"


def snapshot_of(
    tensors: Mapping[str, Tensor], name: str, version: int, spool: Path | None
) -> Snapshot:
    """Hash an expert's state, on the codec thread. Without a `spool` directory, it stays in memory."""
    snapshot = Snapshot.of(tensors, part=name, version=version)
    return snapshot if spool is None else snapshot.on_disk(spool)


def part_of(expert: Expert) -> Part:
    """Return an expert as a part: its snapshot is taken on the compute thread."""
    hosted = expert.hosted

    def snapshot() -> tuple[int, Mapping[str, Tensor]]:
        return hosted.version, hosted.snapshot()

    return Part(
        part_name(expert.uid),
        hosted.version,
        snapshot,
        hosted.load,
        facts=lambda version: PartFacts(epoch=expert.epoch),
    )


def parameters_part(expert: Expert) -> Part:
    hosted = expert.hosted
    return Part(
        parameters_name(expert.uid),
        hosted.version,
        lambda: (hosted.version, hosted.parameters()),
        lambda tensors: None,
    )


def find_part(experts: Sequence[Expert], name: str) -> Part | None:
    for expert in experts:
        if name == part_name(expert.uid):
            return part_of(expert)
        if name == parameters_name(expert.uid):
            return parameters_part(expert)
    return None


def part_kept(uid: ExpertUID, held: Held, expected: Mapping[str, TensorSpec]) -> Part:
    """Return a backup snapshot as a part. Its tensors are built on the codec thread."""

    def facts(version: int) -> PartFacts:
        note = bytes(msgpack.packb(encode(held.offer)))
        return PartFacts(epoch=held.offer.epoch, note=note)

    return Part(
        part_name(uid),
        held.offer.version,
        lambda: (held.offer.version, tensors_of(held.snapshot, expected)),
        lambda tensors: None,
        facts=facts,
    )


def tensors_of(snapshot: Snapshot, expected: Mapping[str, TensorSpec]) -> Mapping[str, Tensor]:
    """Return the tensors of a snapshot of ours. On the codec thread."""
    restore = Restore(snapshot.manifest, dict(expected))
    for index in range(len(snapshot.manifest.chunks)):
        restore.chunk(index)[:] = snapshot.read(index)
    return restore.finish_untrusted()


def sign(
    signer: Signer, run: RunID, uid: ExpertUID, generation: int, snapshot: Snapshot
) -> SnapshotOffer:
    """Sign a snapshot of an expert that we host."""
    version = snapshot.manifest.version
    root = snapshot.manifest.root
    unsigned = SnapshotOffer(str(uid), generation, version, root, signer.peer_id, bytes(64))
    return replace(unsigned, signature=signer.sign(signed_bytes(run, unsigned)))


Writable: TypeAlias = Mapping[ExpertUID, tuple[Part, ComputeThread]]
"""The parts to persist, each with the thread that copies it."""


async def wait_for_other_disks() -> None:
    """Wait until a released expert's new holders are likely to have saved it."""
    await trio.sleep(_FORGET_S)


def _is_urgent(uid: ExpertUID, part: Part, core: Placement) -> bool:
    """Tell whether the run would wait for this state after a crash, and no regular write covers it."""
    if uid in core.own:
        is_new = not part.version
        return core.safeguard.is_trained and (is_new or bool(core.safeguard.final_versions))
    return core.memories[uid].missing_since_s is not None


class ExpertDisk:
    """Restores saved experts at startup and persists the node's experts afterwards."""

    def __init__(
        self,
        context: RunContext,
        codec: ComputeThread,
        known: Collection[ExpertUID],
        spool: Path | None = None,
    ) -> None:
        self._context = context
        self._checkpoints = context.checkpoints
        self._run = context.run.run_id
        self._codec = codec
        self._known = known
        self._spool = spool
        self._path = context.folder / FOLDER / HOSTS
        self._written = -1
        """The last host sighting written to the hosts file."""
        self._held_s: dict[ExpertUID, float] = {}
        """When each expert on disk was last held."""
        self._saved: dict[ExpertUID, tuple[tuple[int, int], float]] = {}
        """The state of each expert's last urgent write, and when to repeat it."""

    # --- reading ---

    async def restore(self, expected: Mapping[str, TensorSpec]) -> Restored:
        """Return the usable saved state. Report unusable checkpoints and fall back to earlier ones."""
        if not self._checkpoints.enabled:
            return Restored({}, {})
        seen = await trio.to_thread.run_sync(self._read_hosts)
        held: dict[ExpertUID, Held] = {}
        for checkpoint in await self._checkpoints.scan():
            uid = self._uid_of(checkpoint.manifest.part)
            if uid is None or uid in held:
                continue
            self._held_s[uid] = trio.current_time()
            tensors = await self._checkpoints.load(checkpoint, expected)
            if tensors is None:
                continue
            try:
                held[uid] = await self._codec.run_own(self._held, uid, checkpoint, tensors)
            except FileRefusedError as error:
                log.error("checkpoint refused: path=%s reason=%s", checkpoint.file, error)
        return Restored(seen, held)

    def _uid_of(self, part: str) -> ExpertUID | None:
        if not part.startswith(EXPERT_PREFIX):
            return None
        try:
            uid = ExpertUID.from_text(part.removeprefix(EXPERT_PREFIX))
        except ValueError:
            return None
        return uid if uid in self._known else None

    def _held(self, uid: ExpertUID, checkpoint: Checkpoint, tensors: Mapping[str, Tensor]) -> Held:
        """Rebuild a snapshot on the codec thread. An unsigned one was our own. Raises FileRefusedError."""
        manifest = checkpoint.manifest
        snapshot = snapshot_of(
            tensors, snapshot_name(uid, manifest.epoch), manifest.version, self._spool
        )
        if not manifest.note:
            return Held(
                sign(self._context.signer, self._run, uid, manifest.epoch, snapshot), snapshot
            )
        try:
            offer = decode(SnapshotOffer, unpack_untrusted(manifest.note_bytes))
        except (SchemaError, RemoteProtocolError) as error:
            raise FileRefusedError("its metadata is not a host's signed statement") from error
        of = (offer.uid, offer.age, offer.root)
        if of != (str(uid), manifest.order, snapshot.manifest.root):
            raise FileRefusedError("its host's signature is for a different state")
        if not self._context.verify(offer.host, signed_bytes(self._run, offer), offer.signature):
            raise FileRefusedError("its host's signature is invalid")
        return Held(offer, snapshot)

    def _read_hosts(self) -> Mapping[ExpertUID, Sequence[Seen]]:
        """Runs in a thread."""
        try:
            body = read_sealed(self._path, self._run)
            lines = decode(_HostsFile, body).experts if body is not None else ()
        except (FileRefusedError, SchemaError) as error:
            log.error("ignoring the list of known hosts: path=%s reason=%s", self._path, error)
            return {}
        found = {ExpertUID.from_text(line.uid): line.hosts for line in lines}
        return {uid: hosts for uid, hosts in found.items() if uid in self._known}

    async def never_saved(self) -> set[ExpertUID]:
        """Return the experts that have no checkpoint here, not even a damaged one."""
        return await trio.to_thread.run_sync(lambda: set(filter(self._has_no_file, self._known)))

    def _has_no_file(self, uid: ExpertUID) -> bool:
        """Runs in a thread."""
        folder = self._path.parent / folder_name(part_name(uid))
        try:
            return not any(path.suffix == MANIFEST_SUFFIX for path in folder.iterdir())
        except OSError as error:
            return isinstance(error, FileNotFoundError)

    # --- writing ---

    async def run(self, held: Callable[[], Writable], core: Placement) -> None:
        """Write what is due, until cancelled."""
        if not self._checkpoints.enabled:
            return
        while True:
            await trio.sleep(_LOOK_S)
            await self.write_hosts(core)
            here = held()
            for uid, (part, thread) in here.items():
                self._held_s[uid] = trio.current_time()
                await self._checkpoints.offer_own(part, thread)
                if _is_urgent(uid, part, core):
                    await self._save_once(uid, part, thread)
            await self._forget(here.keys())

    async def _save_once(self, uid: ExpertUID, part: Part, thread: ComputeThread) -> None:
        age = part.facts(part.version).epoch, part.version
        saved, retry_s = self._saved.get(uid, (None, 0.0))
        if saved != age or trio.current_time() >= retry_s:
            is_saved = await self._checkpoints.save(part, thread)
            self._saved[uid] = age, math.inf if is_saved else trio.current_time() + _RETRY_S

    async def write_hosts(self, core: Placement) -> None:
        """Persist the known hosts if they have changed. Never raises."""
        if not self._checkpoints.enabled or core.sightings == self._written:
            return
        self._written = core.sightings
        lines = tuple(
            _SeenHosts(str(uid), tuple(hosts)) for uid in self._known if (hosts := core.seen(uid))
        )
        write = partial(self._write, _HostsFile(lines))
        await self._checkpoints.store("the list of known hosts", write)

    def _write(self, hosts: _HostsFile) -> None:
        """Runs in a thread. Raises OSError."""
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_sealed(self._path, self._run, encode(hosts))

    async def _forget(self, held: Collection[ExpertUID]) -> None:
        until_s = trio.current_time() - _FORGET_S
        for uid in [u for u, at_s in self._held_s.items() if at_s < until_s and u not in held]:
            del self._held_s[uid]
            await self._checkpoints.forget(part_name(uid))

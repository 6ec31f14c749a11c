"""A run's checkpoint directory: lists, loads, writes and prunes its files.

A part is copied on the compute thread and written on another thread, one write at a time. Without
memory for a copy of a large part, the compute thread streams it to its file, and the other syncs it.
"""

from __future__ import annotations

import functools
import logging
import shutil
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar

import trio

from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.config import NodeConfig
from murmura.protocols.ids import RunID
from murmura.protocols.status.services import CheckpointFilesStatus
from murmura.swarm.runtime.state.checkpoint import (
    Checkpoint,
    CheckpointRefusedError,
    delete,
    expired,
    scan,
)
from murmura.swarm.runtime.state.files import PARTIAL_SUFFIX
from murmura.swarm.runtime.state.part import Part, PartFacts

if TYPE_CHECKING:
    from torch import Tensor

    from murmura.protocols.frames import TensorSpec
    from murmura.swarm.runtime.hosting.compute import ComputeThread
    from murmura.swarm.runtime.state.checkpoint_tensors import Draft

log = logging.getLogger(__name__)

Result = TypeVar("Result")
Copied: TypeAlias = "Mapping[str, Tensor] | Draft"

_DAY_S: Final = 86_400.0
_REFUSED_SHOWN: Final = 8


class CheckpointFiles:
    def __init__(self, config: NodeConfig, folder: Path, run: RunID) -> None:
        self._config = config
        self._folder = folder
        self._run = run
        self._sizes: dict[str, int] = {}
        """By part: the size of the last checkpoint that this process wrote."""
        self._here: list[Checkpoint] = []
        self._refused: dict[str, str] = {}
        """Path -> why it is not used."""
        self._writing = trio.CapacityLimiter(1)
        self._write_seconds: float | None = None
        self._cpu_s = 0.0
        """CPU time spent copying and writing."""
        self._written = 0

    @property
    def size_bytes(self) -> int:
        """What one checkpoint of every part writes."""
        return sum(self._sizes.values())

    def status(self) -> CheckpointFilesStatus:
        # By time, because the epochs of different parts are not comparable.
        newest = max((c.manifest for c in self._here), key=lambda m: m.written_unix_s, default=None)
        return {
            "newest": None if newest is None else f"{newest.part} at {newest.version}",
            "version": newest.version if newest is not None else None,
            "age_seconds": None
            if newest is None
            else round(max(0.0, unix_s() - newest.written_unix_s), 1),
            "count": len(self._here),
            "size_bytes": sum(checkpoint.manifest.byte_count for checkpoint in self._here),
            "written": self._written,
            "write_seconds": self._write_seconds,
            "cpu_seconds": round(self._cpu_s, 4),
            "refused": [
                {"path": path, "reason": reason}
                for path, reason in list(self._refused.items())[:_REFUSED_SHOWN]
            ],
        }

    # --- reading ---

    @property
    def has_any(self) -> bool:
        return bool(self._here)

    def has(self, part: Part) -> bool:
        """Tell whether a part's present state is stored."""
        try:
            order = part.facts(part.version).epoch, part.version
        except Exception:  # noqa: BLE001 - the write fails likewise and reports it
            return False
        return any(
            c.manifest.part == part.name
            and c.manifest.order == order
            and part.matches(c.manifest.note_bytes)
            for c in self._here
        )

    async def scan(self, version_max: int | None = None) -> list[Checkpoint]:
        """Return the readable checkpoints, newest first, and refuse the others."""
        # Not during a write: an older listing would replace the record of its checkpoint.
        self._here, refused = await trio.to_thread.run_sync(
            lambda: scan(self._folder, self._run, version_max=version_max), limiter=self._writing
        )
        for item in refused:
            self.refuse(item.path, item.reason)
        return list(self._here)

    async def load(
        self, checkpoint: Checkpoint, expected: Mapping[str, TensorSpec] | None
    ) -> dict[str, Tensor] | None:
        from murmura.swarm.runtime.state.checkpoint_tensors import load_checkpoint

        try:
            return await trio.to_thread.run_sync(load_checkpoint, checkpoint, expected)
        except CheckpointRefusedError as error:
            self.refuse(checkpoint.manifest_file, str(error))
            return None

    def refuse(self, path: Path, reason: str) -> None:
        where = str(path.relative_to(self._folder))
        if self._refused.get(where) != reason:
            log.error("checkpoint refused: path=%s reason=%s", where, reason)
        self._refused[where] = reason
        self._here = [c for c in self._here if c.manifest_file != path]

    # --- writing ---

    async def copy(
        self, part: Part, compute: ComputeThread, spare_bytes: int = 0
    ) -> tuple[int, Copied, PartFacts]:
        capture = functools.partial(self._capture, part, spare_bytes)
        (version, copied), cpu_s = await compute.run_own(_costed, capture)
        self._cpu_s += cpu_s
        try:
            return version, copied, part.facts(version)
        except Exception:
            await discard(copied)
            raise

    def _capture(self, part: Part, spare_bytes: int) -> tuple[int, Copied]:
        """On the compute thread. Raises OSError."""
        from murmura.swarm.runtime.hosting.spool import is_large, spare_share, staged
        from murmura.swarm.runtime.state.checkpoint_tensors import Draft

        if part.live is not None:
            version, tensors = part.live()
            if is_large(size := sum(tensor.nbytes for tensor in tensors.values())):
                if size <= spare_share(spare_bytes):
                    return version, {name: staged(tensor) for name, tensor in tensors.items()}
                return version, Draft(self._folder, self._run, part.name, version, tensors)
        return part.snapshot()

    async def write(self, part: Part, version: int, copied: Copied, facts: PartFacts) -> None:
        """Write one checkpoint. Raises OSError."""
        from murmura.swarm.runtime.state.checkpoint_tensors import Draft, write_checkpoint

        def write() -> Checkpoint:
            if isinstance(copied, Draft):
                return copied.commit(facts, now_unix_s=unix_s())
            return write_checkpoint(
                self._folder, self._run, part.name, version, copied, facts, now_unix_s=unix_s()
            )

        began_s = trio.current_time()
        # A draft is nearly done, so it is completed even if the time to leave has run out.
        with trio.CancelScope(shield=isinstance(copied, Draft)):
            written = await self.in_writer(write)
        self._sizes[part.name] = written.manifest.byte_count
        self._write_seconds = round(trio.current_time() - began_s, 3)
        self._written += 1
        log.info(
            "checkpoint written: part=%s version=%d bytes=%d after_s=%.2f",
            part.name,
            version,
            written.manifest.byte_count,
            self._write_seconds,
        )
        others = [c for c in self._here if c.file != written.file]
        self._here = sorted([written, *others], key=lambda c: c.manifest.order, reverse=True)

    async def in_writer(self, write: Callable[[], Result]) -> Result:
        """Run a write in a thread, after those before it, and count its CPU time."""
        result, cpu_s = await trio.to_thread.run_sync(_costed, write, limiter=self._writing)
        self._cpu_s += cpu_s
        return result

    # --- deleting ---

    async def prune(
        self, needed: Collection[str], unaligned: Collection[str], kept: int = 0
    ) -> None:
        """Delete the expired checkpoints. See `expired` for the arguments."""
        kept = kept or self._config.checkpoints_kept
        await trio.to_thread.run_sync(
            self._forget_old, needed, unaligned, kept, limiter=self._writing
        )

    async def forget(self, part: str) -> None:
        self._sizes.pop(part, None)
        gone = [c for c in self._here if c.manifest.part == part]
        if gone:
            await trio.to_thread.run_sync(self._delete, gone, limiter=self._writing)

    async def forget_from(self, version: int) -> None:
        await trio.to_thread.run_sync(
            lambda: self._delete([c for c in self._here if c.manifest.version >= version]),
            limiter=self._writing,
        )

    def move_to(self, aside: Path) -> None:
        """Rename the directory, replacing whatever has that name. Raises OSError."""
        self._here = []
        self._refused = {}
        if self._folder.exists():
            shutil.rmtree(aside, ignore_errors=True)
            self._folder.rename(aside)

    def delete_drafts(self) -> None:
        """Delete what an earlier process was writing when it ended. In a thread."""
        with suppress(OSError):
            for path in self._folder.rglob(f"*{PARTIAL_SUFFIX}"):
                path.unlink()

    def _forget_old(self, needed: Collection[str], unaligned: Collection[str], kept: int) -> None:
        """In a thread. Never raises, so writes proceed; failed deletions are retried after the next."""
        try:
            gone: Sequence[Checkpoint] = expired(
                self._here,
                kept=kept,
                age_max_s=self._config.checkpoints_kept_days * _DAY_S,
                now_unix_s=unix_s(),
                needed=needed,
                older_bytes_max=self._config.checkpoints_older_mb * 10**6,
                unaligned=unaligned,
            )
            self._delete(gone)
        except Exception:
            log.exception("cannot remove old checkpoints")

    def _delete(self, gone: Sequence[Checkpoint]) -> None:
        """In a thread."""
        for checkpoint in gone:
            try:
                delete(checkpoint)
            except OSError as error:
                log.warning("old checkpoint not deleted: %s", error.strerror)
                continue
            self._here = [c for c in self._here if c is not checkpoint]


async def discard(copied: Copied) -> None:
    if not isinstance(copied, Mapping):
        await trio.to_thread.run_sync(copied.discard)


def _costed(work: Callable[[], Result]) -> tuple[Result, float]:
    """Run the work, and return the CPU seconds that it took on this thread."""
    began_s = time.thread_time()
    return work(), time.thread_time() - began_s

"""The checkpoint service: writes the parts that a mode offers, prunes old ones, and reports status.

A mode offers a part at every version (`offer`). When one is due, it is copied on the compute thread
and written on another thread, one write at a time. A version that comes due during a write is
skipped. If the disk is full, caches give way. If that is not enough, training continues, `status`
reports it, and the write is repeated.
Without memory for a copy of a large part, the compute thread streams it to its file, and the other thread syncs it.
Parts are independent: a failure in one does not keep the next from being written.
"""

from __future__ import annotations

import functools
import logging
import shutil
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

import trio

from murmura.node.errors import LostError
from murmura.node.host.clock import unix_s
from murmura.node.host.config import NodeConfig
from murmura.node.host.logs import DISPLAY
from murmura.node.run.results import Results
from murmura.node.run.room import Room
from murmura.protocols.ids import RunID
from murmura.swarm.state.abandoned import Abandoned, scan_abandoned, surplus
from murmura.swarm.state.best import BestStore
from murmura.swarm.state.cadence import Cadence, OwnCadence, spacing_s
from murmura.swarm.state.checkpoint import (
    FOLDER,
    Checkpoint,
    CheckpointRefusedError,
    delete,
    expired,
    scan,
)
from murmura.swarm.state.files import PARTIAL_SUFFIX
from murmura.swarm.state.part import Part, PartFacts

if TYPE_CHECKING:
    from torch import Tensor

    from murmura.protocols.frames import TensorSpec
    from murmura.swarm.hosting.compute import ComputeThread
    from murmura.swarm.state.checkpoint_tensors import Draft

log = logging.getLogger(__name__)

Result = TypeVar("Result")
Copied: TypeAlias = "Mapping[str, Tensor] | Draft"

_DAY_S: Final = 86_400.0
_REFUSED_SHOWN: Final = 8
_BEST_MODEL: Final = "the best model"


class Checkpoints:
    """The checkpoints of one run on this node. Survives restarts of its task."""

    name = "checkpoints"

    def __init__(
        self, config: NodeConfig, folder: Path, run: RunID, room: Room | None = None
    ) -> None:
        """`folder` is the run's directory, private to this node."""
        self.room = room or Room(folder)
        self.results = Results(self.room)
        self._config = config
        self._folder = folder / FOLDER
        self._run = run
        self.best = BestStore(self._folder if config.checkpoints else None, run)
        every: dict[str, Any] = {
            "every_s": config.checkpoint_every_s,
            "every": config.checkpoint_every_steps,
        }
        self._cadences = defaultdict[str, Cadence](lambda: Cadence(**every))
        self._own_cadences = defaultdict[str, OwnCadence](lambda: OwnCadence(**every))
        self._sizes: dict[str, int] = {}
        """By part: the size of the last checkpoint that this process wrote."""
        self._here: list[Checkpoint] = []
        self._refused: dict[str, str] = {}
        """Path -> why it is not used."""
        self._writing = trio.CapacityLimiter(1)
        self._send, self._offered = trio.open_memory_channel[tuple[Part, int, Copied, PartFacts]](0)
        self._write_seconds: float | None = None
        self._cpu_s = 0.0
        """CPU time spent copying and writing."""
        self._written = 0
        self._skipped = 0
        self._begun = False
        self._disk_problem = ""
        """A disk error that concerns no current part. The next checkpoint clears it."""
        self._part_problems: dict[str, str] = {}
        """Part -> a problem specific to it."""
        self.unwritten: dict[str, tuple[int, str]] = {}
        """Part -> its version when it was last seen, and why the disk has refused it."""
        self._refusal = trio.Event()
        self._in_order = trio.Lock()
        """A repeated write must not overtake that of a later version, and hide its failure."""
        self._held_steps: dict[str, int] = {}
        """Part -> the steps of its abandoned state that waits in memory."""
        self.abandoned: list[Abandoned] = []
        self.lost: dict[str, str] = {}
        """Part -> why it was not written at shutdown, losing the progress since its last checkpoint."""

    # --- the service ---

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Write what is offered, until cancelled."""
        if self._config.new_swarm and not self._begun and self._folder.exists():
            where = await trio.to_thread.run_sync(self.put_aside)
            log.warning("restarting the run; its earlier checkpoints are in %s", where)
        if self.enabled and not self._begun:
            await trio.to_thread.run_sync(self._delete_drafts)
            self.abandoned = await trio.to_thread.run_sync(scan_abandoned, self._folder.parent)
        self._begun = True
        task_status.started()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.results.run)
            await self.scan()
            async for part, version, tensors, facts in self._offered:
                await self._write_offered(part, version, tensors, facts)
                del tensors  # before the next one is waited for
                await self.save_best()

    async def keep_retrying(
        self, parts: Callable[[], Sequence[Part]], compute: ComputeThread
    ) -> None:
        """Repeat refused checkpoints until cancelled: a part that stands still is not offered again.

        Args:
          parts: returns the mode's current parts.
        """

        async def attempt() -> bool:
            for name, (version, reason) in list(self.unwritten.items()):
                part = next((part for part in parts() if part.name == name), None)
                if part is None or self._is_here(part):
                    self.unwritten.pop(name, None)
                elif part.version == version:
                    await self._save(part, compute, is_urgent=False)
                else:
                    self.unwritten[name] = part.version, reason
            return not self.unwritten

        while True:
            await self._refusal.wait()
            await self.room.retry(attempt)
            self._refusal = trio.Event()

    async def drain(self, deadline_s: float) -> None:
        """The training service requests the last checkpoint, once its mode has drained."""
        await self.results.flush()

    def status(self) -> dict[str, Any]:
        # By time, because the epochs of different parts are not comparable.
        newest = max((c.manifest for c in self._here), key=lambda m: m.written_unix_s, default=None)
        return {
            "enabled": self.enabled,
            "newest": None if newest is None else f"{newest.part} at {newest.version}",
            "version": newest.version if newest is not None else None,
            "age_seconds": None
            if newest is None
            else round(max(0.0, unix_s() - newest.written_unix_s), 1),
            "count": len(self._here),
            "size_bytes": sum(checkpoint.manifest.byte_count for checkpoint in self._here),
            "written": self._written,
            "skipped": self._skipped,
            "write_seconds": self._write_seconds,
            "cpu_seconds": round(self._cpu_s, 4),
            "refused": [
                {"path": path, "reason": reason}
                for path, reason in list(self._refused.items())[:_REFUSED_SHOWN]
            ],
            "problem": self.problem or None,
        }

    @property
    def problem(self) -> str:
        """Why a checkpoint is not being written; empty if there is no problem."""
        refusals = (reason for _, reason in self.unwritten.values())
        problems = (*refusals, self._disk_problem, *self._part_problems.values())
        return next(filter(None, problems), self.results.problem or self.room.problem)

    @property
    def unsaved(self) -> dict[str, str]:
        """Everything that a node that has drained could not store, and why."""
        return self.lost | self.results.unsaved

    # --- the interface for modes (swarm.mode.CheckpointStore) ---

    @property
    def enabled(self) -> bool:
        return self._config.checkpoints

    async def offer(
        self, part: Part, compute: ComputeThread, *, last: bool = False, any_version: bool = False
    ) -> None:
        """Checkpoint a part if it is due. Returns once it is copied or, with `last`, written."""
        if last:
            await self.save(part, compute)
            await self.save_best()
            return
        cadence = (self._own_cadences if any_version else self._cadences)[part.name]
        cadence.size_bytes = part.cadence_bytes or self._size_bytes
        if not self.enabled or not cadence.is_due(trio.current_time(), part.version):
            return
        if self._spares_disk and not all(map(self._is_here, part.base())):
            return  # it stays due, and follows the next checkpoint of its base
        if not self._offered.statistics().tasks_waiting_receive:
            self._skipped += 1
            log.debug(
                "checkpoint skipped, the previous one is still being written: part=%s", part.name
            )
            return
        try:
            version, tensors, facts = await self.room.write(
                functools.partial(self._copy, part, compute, compute.spare_bytes)
            )
            # Never block: if the writer is no longer available, skip this checkpoint.
            self._send.send_nowait((part, version, tensors, facts))
            self._own_cadences[part.name].wrote(trio.current_time(), version)
        except trio.WouldBlock:
            self._skipped += 1
            await _discard(tensors)
        except OSError as error:
            self._own_cadences[part.name].wrote(trio.current_time(), part.version)  # retry when due
            self._note_unwritten(part, error)
        except Exception as error:  # noqa: BLE001 - a part's failure must not fail the mode
            self._note_failure(part.name, error)

    async def offer_own(self, part: Part, compute: ComputeThread) -> None:
        """Checkpoint a part that no other node writes, if it is due. Returns once it is written."""
        if not self.enabled:
            return
        cadence = self._own_cadences[part.name]
        cadence.size_bytes = self._size_bytes
        if cadence.is_due(trio.current_time(), part.version):
            cadence.wrote(trio.current_time(), part.version)
            await self.save(part, compute)

    async def save(self, part: Part, compute: ComputeThread) -> bool:
        """Write a part now, even if not due, unless that version exists. Return False on failure."""
        return not self.enabled or await self._save(part, compute, is_urgent=True)

    async def save_best(self) -> None:
        """Write the best model and the validation history, if they have changed."""
        if self.best.dirty:
            await self.results.store(_BEST_MODEL, self._write_best)

    async def store(self, name: str, write: Callable[[], object]) -> None:
        """Write another result in a thread, now or once there is room."""
        await self.results.store(name, functools.partial(trio.to_thread.run_sync, write))

    async def with_room(self, attempt: Callable[[], Awaitable[Result]]) -> Result:
        """Repeat an attempt for as long as it fails because the disk is full."""
        return await self.room.wait_to_write(attempt)

    def leave_with(self, parts: Sequence[Part]) -> None:
        """Mark unsaved parts as lost until peers have them or `save_last` has written them."""
        if self.enabled:
            # A part at version 0 is the initial state, so nothing is lost.
            unwritten = [part for part in parts if part.version and not self._is_here(part)]
            self.lost = {part.name: "there was no time left" for part in unwritten}

    async def save_last(self, parts: Sequence[Part], compute: ComputeThread) -> None:
        """Write all remaining parts at shutdown. `lost` lists the failures, even if cancelled."""
        self.leave_with(parts)
        for part in sorted(parts, key=lambda part: not part.version):
            if await self.save(part, compute):
                self.lost.pop(part.name, None)
            elif part.version:
                self.lost[part.name] = self._part_problems.get(part.name) or self.problem
        await self.save_best()
        await self.results.flush(is_urgent=True)

    def require_written(self) -> None:
        """Raise LostError if this node has shut down with unsaved state."""
        if self.unsaved:
            raise LostError(self.unsaved)

    async def forget(self, part: str) -> None:
        """Delete the checkpoints of a part that this node no longer holds."""
        self._own_cadences.pop(part, None)
        self._sizes.pop(part, None)
        self.unwritten.pop(part, None)
        self._part_problems.pop(part, None)
        gone = [c for c in self._here if c.manifest.part == part]
        if gone:
            await trio.to_thread.run_sync(self._delete, gone, limiter=self._writing)

    async def abandon(self, part: Part, compute: ComputeThread, *, steps: int) -> Abandoned:
        """Write a part where it is neither resumed nor expires. The result says whether that worked. Never raises."""
        item = Abandoned(part.version, steps)
        if self.enabled:
            try:
                item = await self._abandon(part, compute, item)
            except Exception as error:  # noqa: BLE001 - a part's failure must not fail the mode
                self._note_failure(part.name, error)
        await self._list_abandoned(item)
        return item

    async def forget_from(self, version: int) -> None:
        """Delete the checkpoints from this version on."""
        await trio.to_thread.run_sync(
            lambda: self._delete([c for c in self._here if c.manifest.version >= version]),
            limiter=self._writing,
        )

    async def scan(self, version_max: int | None = None) -> list[Checkpoint]:
        """Return the readable checkpoints, newest first. Others are reported in the log and `status`."""
        if not self.enabled:
            return []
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
        """Verify and load a checkpoint. If rejected, report it and return None; try an older one."""
        from murmura.swarm.state.checkpoint_tensors import load_checkpoint

        try:
            return await trio.to_thread.run_sync(load_checkpoint, checkpoint, expected)
        except CheckpointRefusedError as error:
            self.refuse(checkpoint.manifest_file, str(error))
            return None

    def refuse(self, path: Path, reason: str) -> None:
        """Mark a checkpoint as unusable, and report it once."""
        where = str(path.relative_to(self._folder))
        if self._refused.get(where) != reason:
            log.error("checkpoint refused: path=%s reason=%s", where, reason)
        self._refused[where] = reason
        self._here = [c for c in self._here if c.manifest_file != path]

    def put_aside(self) -> str:
        """Rename the checkpoint directory, whose history has ended but which the user may still want."""
        aside = self._folder.with_name(f"{FOLDER}-given-up")
        self._here, self._refused = [], {}
        self.best.clear()
        try:
            if self._folder.exists():
                shutil.rmtree(aside, ignore_errors=True)
                self._folder.rename(aside)
        except OSError as error:
            self._note_problem(f"checkpoints cannot be set aside: {error.strerror}")
        return str(aside)

    # --- helpers ---

    @property
    def _size_bytes(self) -> int:
        """What one checkpoint of everything writes. The best model passes through a spool file first."""
        return sum(self._sizes.values()) + 2 * self.best.size_bytes

    @property
    def _spares_disk(self) -> bool:
        """Whether the size of the checkpoints, rather than a setting, decides how often they are written."""
        every_s, every = self._config.checkpoint_every_s, self._config.checkpoint_every_steps
        return every is None and spacing_s(every_s, self._size_bytes) > every_s

    def _is_here(self, part: Part) -> bool:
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

    async def _save(self, part: Part, compute: ComputeThread, *, is_urgent: bool) -> bool:
        async def attempt() -> None:
            await self._write(part, *await self._copy(part, compute))

        try:
            async with self._in_order:
                if not self._is_here(part):
                    await self.room.write(attempt, is_urgent=is_urgent)
        except Exception as error:  # noqa: BLE001 - the next part is still written
            self._note_unwritten(part, error)
            return False
        return True

    async def _write_offered(
        self, part: Part, version: int, copied: Copied, facts: PartFacts
    ) -> None:
        attempt = functools.partial(self._write, part, version, copied, facts)
        try:
            async with self._in_order:
                # A draft can be committed only once.
                await (self.room.write(attempt) if isinstance(copied, Mapping) else attempt())
        except Exception as error:  # noqa: BLE001 - the boundary: other parts are still written
            self._note_unwritten(part, error)

    async def _write_best(self) -> None:
        """Raises OSError."""
        try:
            _, cpu_s = await trio.to_thread.run_sync(
                _costed, lambda: self.best.flush(unix_s()), limiter=self._writing
            )
        except OSError:
            raise
        except Exception as error:  # noqa: BLE001 - the boundary: retried with the next checkpoint
            self._note_failure(_BEST_MODEL, error)
        else:
            self._cpu_s += cpu_s
            self._part_problems.pop(_BEST_MODEL, None)

    async def _copy(
        self, part: Part, compute: ComputeThread, spare_bytes: int = 0
    ) -> tuple[int, Copied, PartFacts]:
        capture = functools.partial(self._capture, part, spare_bytes)
        (version, copied), cpu_s = await compute.run_own(_costed, capture)
        self._cpu_s += cpu_s
        try:
            return version, copied, part.facts(version)
        except Exception:
            await _discard(copied)
            raise

    def _capture(self, part: Part, spare_bytes: int) -> tuple[int, Copied]:
        """On the compute thread. Raises OSError."""
        from murmura.swarm.hosting.spool import is_large, spare_share, staged
        from murmura.swarm.state.checkpoint_tensors import Draft

        if part.live is not None:
            version, tensors = part.live()
            if is_large(size := sum(tensor.nbytes for tensor in tensors.values())):
                if size <= spare_share(spare_bytes):
                    return version, {name: staged(tensor) for name, tensor in tensors.items()}
                return version, Draft(self._folder, self._run, part.name, version, tensors)
        return part.snapshot()

    async def _abandon(self, part: Part, compute: ComputeThread, item: Abandoned) -> Abandoned:
        """If the disk refuses, one copy per part waits in memory: the one with the most steps."""
        facts = part.facts(item.step)
        attempt = functools.partial(compute.run_own, self._write_abandoned, part, facts, item)
        try:
            return await self.room.write(attempt, is_urgent=True)
        except OSError as error:
            is_largest = item.steps >= self._held_steps.get(part.name, 0)
            if is_largest and (copy := await compute.run_own(_frozen, part, compute.spare_bytes)):
                self._held_steps[part.name] = item.steps
                write = functools.partial(self._abandon_copy, copy, facts, item)
                self.results.defer(f"the abandoned state of {part.name}", write, error)
            else:
                self._note_problem(_refusal_text(error))
            return item

    async def _abandon_copy(self, copy: Part, facts: PartFacts, item: Abandoned) -> None:
        """Raises OSError."""
        item = await trio.to_thread.run_sync(self._write_abandoned, copy, facts, item)
        self._held_steps.pop(copy.name, None)
        await self._list_abandoned(item)

    async def _list_abandoned(self, newest: Abandoned) -> None:
        with suppress(OSError):
            self.abandoned = await trio.to_thread.run_sync(scan_abandoned, self._folder.parent)
        if not any(map(newest.is_same, self.abandoned)):
            self.abandoned = [*self.abandoned, newest]

    def _write_abandoned(self, part: Part, facts: PartFacts, item: Abandoned) -> Abandoned:
        """In a thread. Several parts may share the directory: a failure leaves it as it was."""
        from murmura.swarm.state.checkpoint_tensors import write_checkpoint

        folder, state = item.folder_in(self._folder.parent), (part.live or part.snapshot)()
        before = set(folder.rglob("*"))
        try:
            write_checkpoint(folder, self._run, part.name, *state, facts, now_unix_s=unix_s())
        except Exception:
            _delete_new(folder, before)
            raise
        item = replace(item, checkpoint=folder)
        for old in surplus(self._folder.parent, item):
            shutil.rmtree(old.folder_in(self._folder.parent), ignore_errors=True)
        return item

    def _delete_drafts(self) -> None:
        """Delete what an earlier process was writing when it ended. In a thread."""
        with suppress(OSError):
            for path in self._folder.rglob(f"*{PARTIAL_SUFFIX}"):
                path.unlink()

    def _note_unwritten(self, part: Part, error: Exception) -> None:
        if not isinstance(error, OSError):
            self._note_failure(part.name, error)
            return
        if (problem := _refusal_text(error)) != self.problem:
            log.error("%s; training continues", problem)
        self.unwritten[part.name] = part.version, problem
        self._refusal.set()

    async def _write(self, part: Part, version: int, copied: Copied, facts: PartFacts) -> None:
        """Write one checkpoint. Raises OSError."""
        from murmura.swarm.state.checkpoint_tensors import Draft, write_checkpoint

        def write() -> Checkpoint:
            if isinstance(copied, Draft):
                return copied.commit(facts, now_unix_s=unix_s())
            return write_checkpoint(
                self._folder, self._run, part.name, version, copied, facts, now_unix_s=unix_s()
            )

        began_s = trio.current_time()
        # A draft is nearly done, so it is completed even if the time to leave has run out.
        with trio.CancelScope(shield=isinstance(copied, Draft)):
            written, cpu_s = await trio.to_thread.run_sync(_costed, write, limiter=self._writing)
        self._cpu_s += cpu_s
        self._sizes[part.name] = written.manifest.byte_count
        self._write_seconds = round(trio.current_time() - began_s, 3)
        self._written += 1
        was_last = self.unwritten.pop(part.name, None) and not self.unwritten
        if was_last or self._disk_problem or part.name in self._part_problems:
            log.info("checkpoints are written again", extra=DISPLAY)
        self._disk_problem = ""
        self._part_problems.pop(part.name, None)
        log.info(
            "checkpoint written: part=%s version=%d bytes=%d after_s=%.2f",
            part.name,
            version,
            written.manifest.byte_count,
            self._write_seconds,
        )
        others = [c for c in self._here if c.manifest_file != written.manifest_file]
        self._here = sorted([written, *others], key=lambda c: c.manifest.order, reverse=True)
        await trio.to_thread.run_sync(self._forget_old, part.needs, limiter=self._writing)

    def _note_failure(self, part: str, error: Exception) -> None:
        """Record a failure not caused by the disk: a bug, or a part whose state is unreadable now."""
        log.debug("part not written, with details: part=%s", part, exc_info=error)
        problem = f"no checkpoint of {part} is written: {type(error).__name__}: {error}"
        if problem != self._part_problems.get(part):
            log.error("%s; training continues", problem)
        self._part_problems[part] = problem

    def _note_problem(self, problem: str) -> None:
        if problem != self._disk_problem:
            log.error("%s; training continues", problem)
        self._disk_problem = problem

    def _forget_old(self, needed: Sequence[str]) -> None:
        """In a thread. Never raises, so writes proceed; failed deletions are retried after the next."""
        try:
            gone: Sequence[Checkpoint] = expired(
                self._here,
                kept=self._config.checkpoints_kept,
                age_max_s=self._config.checkpoints_kept_days * _DAY_S,
                now_unix_s=unix_s(),
                needed=needed,
                older_bytes_max=self._config.checkpoints_older_mb * 10**6,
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


def _refusal_text(error: OSError) -> str:
    return f"no checkpoint is written: {error.strerror or error}"


def _frozen(part: Part, spare_bytes: int) -> Part | None:
    """Copy a part's present state, if there is memory for it. On the compute thread."""
    from murmura.swarm.hosting.spool import is_large, spare_share

    size = sum(tensor.nbytes for tensor in part.live()[1].values()) if part.live else 0
    if is_large(size) and size > spare_share(spare_bytes):
        return None
    state = part.snapshot()
    return Part(part.name, part.version, snapshot=lambda: state, load=lambda tensors: None)


async def _discard(copied: Copied) -> None:
    if not isinstance(copied, Mapping):
        await trio.to_thread.run_sync(copied.discard)


def _delete_new(folder: Path, before: Set[Path]) -> None:
    """Delete what was added below `folder`, and the directory itself if it is then empty."""
    for path in [*sorted(set(folder.rglob("*")) - before, reverse=True), folder]:
        with suppress(OSError):
            if path.is_dir():
                path.rmdir()
            else:
                path.unlink()


def _costed(work: Callable[[], Result]) -> tuple[Result, float]:
    """Run the work, and return the CPU seconds that it took on this thread."""
    began_s = time.thread_time()
    return work(), time.thread_time() - began_s

"""The checkpoint service: decides when the parts that a mode offers are written.

A mode offers a part at every version (`offer`). A version that comes due during a write is skipped.
If the disk is full, caches give way. If that is not enough, training continues, `status` reports it,
and the write is repeated. A failure in one part does not keep the next from being written.
"""

from __future__ import annotations

import functools
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import trio

from murmura.node.errors import LostError
from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.checkpoints.abandoned_work import AbandonedWork
from murmura.node.stored.checkpoints.files import CheckpointFiles, Copied, discard
from murmura.node.stored.checkpoints.problems import CheckpointProblems
from murmura.node.stored.checkpoints.room import Room
from murmura.node.stored.checkpoints.unsaved import Results
from murmura.protocols.ids import RunID
from murmura.protocols.status.services import CheckpointsSection
from murmura.swarm.runtime.state.abandoned import Abandoned
from murmura.swarm.runtime.state.best import BestStore
from murmura.swarm.runtime.state.cadence import Cadence, OwnCadence, spacing_s
from murmura.swarm.runtime.state.checkpoint import FOLDER, Checkpoint
from murmura.swarm.runtime.state.part import Part, PartFacts

if TYPE_CHECKING:
    from torch import Tensor

    from murmura.protocols.frames import TensorSpec
    from murmura.swarm.runtime.hosting.compute import ComputeThread

log = logging.getLogger(__name__)

Result = TypeVar("Result")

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
        self._files = CheckpointFiles(config, self._folder, run)
        self._problems = CheckpointProblems()
        self._abandoned = AbandonedWork(folder, run, self.room, self.results, self._problems)
        self.best = BestStore(self._folder if config.checkpoints else None, run)
        every: dict[str, Any] = {
            "every_s": config.checkpoint_every_s,
            "every": config.checkpoint_every_steps,
        }
        self._cadences = defaultdict[str, Cadence](lambda: Cadence(**every))
        self._own_cadences = defaultdict[str, OwnCadence](lambda: OwnCadence(**every))
        self._unaligned: set[str] = set()
        """Parts that are offered with `any_version`."""
        self._send, self._offered = trio.open_memory_channel[tuple[Part, int, Copied, PartFacts]](0)
        self._skipped = 0
        self._retained = frozenset[str]()
        self._passed_over: set[str] = set()
        """Parts that found the writer busy. Those based on them must not keep it busy every time."""
        self._begun = False
        self.unwritten: dict[str, int] = {}
        """The parts that the disk has refused, each with its version when it was last seen."""
        self._refusal = trio.Event()
        self._in_order = trio.Lock()
        """A repeated write must not overtake that of a later version, and hide its failure."""
        self.lost: dict[str, str] = {}
        """Part -> why it was not written at shutdown, losing the progress since its last checkpoint."""

    # --- the service ---

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Write what is offered, until cancelled."""
        if self._config.new_swarm and not self._begun and self._folder.exists():
            where = await trio.to_thread.run_sync(self.put_aside)
            log.warning("restarting the run; its earlier checkpoints are in %s", where)
        if self.enabled and not self._begun:
            await trio.to_thread.run_sync(self._files.delete_drafts)
            await self._abandoned.scan()
        self._begun = True
        task_status.started()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.results.run)
            await self.scan()
            async for part, version, tensors, facts in self._offered:
                await self._write_offered(part, version, tensors, facts)
                del part, tensors  # the model may be replaced before the next one
                await self.save_best()

    async def keep_retrying(
        self, parts: Callable[[], Sequence[Part]], compute: ComputeThread
    ) -> None:
        """Repeat refused checkpoints until cancelled: a part that stands still is not offered again.

        Args:
          parts: returns the mode's current parts.
        """

        async def attempt() -> bool:
            for name, version in list(self.unwritten.items()):
                part = next((part for part in parts() if part.name == name), None)
                if part is None or self._files.has(part):
                    self.unwritten.pop(name, None)
                    self._problems.forget(name)
                elif part.version == version:
                    await self._save(part, compute, is_urgent=False)
                elif name in self.unwritten:
                    self.unwritten[name] = part.version
            return not self.unwritten

        while True:
            await self._refusal.wait()
            await self.room.retry(attempt)
            self._refusal = trio.Event()

    async def drain(self, deadline_s: float) -> None:
        """The training service requests the last checkpoint, once its mode has drained."""
        await self.results.flush()

    def status(self) -> CheckpointsSection:
        return {
            "enabled": self.enabled,
            **self._files.status(),
            "skipped": self._skipped,
            "problem": self.problem or None,
        }

    @property
    def problem(self) -> str:
        """Why a checkpoint is not being written; empty if there is no problem."""
        return self._problems.first or self.results.problem or self.room.problem

    @property
    def unsaved(self) -> dict[str, str]:
        """Everything that a node that has drained could not store, and why."""
        return self.lost | self.results.unsaved | self._abandoned.lost

    # --- the interface for modes (swarm.mode.CheckpointStore) ---

    @property
    def has_any(self) -> bool:
        return self._files.has_any

    @property
    def enabled(self) -> bool:
        return self._config.checkpoints

    @property
    def abandoned(self) -> list[Abandoned]:
        return self._abandoned.items

    async def offer(
        self, part: Part, compute: ComputeThread, *, last: bool = False, any_version: bool = False
    ) -> None:
        """Checkpoint a part if it is due. Returns once it is copied or, with `last`, written."""
        if any_version:
            self._unaligned.add(part.name)
        if last:
            await self.save(part, compute)
            await self.save_best()
            return
        cadence = (self._own_cadences if any_version else self._cadences)[part.name]
        cadence.size_bytes = part.cadence_bytes or self._size_bytes
        if not self.enabled or not cadence.is_due(trio.current_time(), part.version):
            return
        yields = self._spares_disk or any(base.name in self._passed_over for base in part.base())
        if yields and not all(map(self._files.has, part.base())):
            return  # it stays due, and follows the next checkpoint of its base
        if not self._offered.statistics().tasks_waiting_receive:
            self._passed_over.add(part.name)
            self._skipped += 1
            log.debug(
                "checkpoint skipped, the previous one is still being written: part=%s", part.name
            )
            return
        try:
            version, tensors, facts = await self.room.write(
                functools.partial(self._files.copy, part, compute, compute.spare_bytes)
            )
            # Never block: if the writer is no longer available, skip this checkpoint.
            self._send.send_nowait((part, version, tensors, facts))
            self._own_cadences[part.name].wrote(trio.current_time(), version)
        except trio.WouldBlock:
            self._skipped += 1
            await discard(tensors)
        except OSError as error:
            self._own_cadences[part.name].wrote(trio.current_time(), part.version)  # retry when due
            self._note_unwritten(part, error)
        except Exception as error:  # noqa: BLE001 - a part's failure must not fail the mode
            self._problems.note_failure(part.name, error)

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
        # A part at version 0 is the initial state, so nothing is lost.
        trained = [part for part in parts if self.enabled and part.version]
        unwritten = [part.name for part in trained if not self._files.has(part)]
        self.lost = dict.fromkeys(unwritten, "there was no time left")

    async def save_last(self, parts: Sequence[Part], compute: ComputeThread) -> None:
        """Write all remaining parts at shutdown. `lost` lists the failures, even if cancelled."""
        self.leave_with(parts)
        for part in sorted(parts, key=lambda part: not part.version):
            if await self.save(part, compute):
                self.lost.pop(part.name, None)
            elif part.version:
                self.lost[part.name] = self._problems.of(part.name)
        await self.save_best()
        await self.results.flush(is_urgent=True)

    def require_written(self) -> None:
        """Raise LostError if this node has shut down with unsaved state."""
        if self.unsaved:
            raise LostError(self.unsaved)

    def retain(self, parts: Collection[str]) -> None:
        """Keep the newest checkpoint of each of these parts, however old it is."""
        self._retained = frozenset(parts)

    async def forget(self, part: str) -> None:
        """Delete the checkpoints of a part that this node no longer holds."""
        self._own_cadences.pop(part, None)
        self.unwritten.pop(part, None)
        self._problems.forget(part)
        await self._files.forget(part)

    async def conclude(self, final: Sequence[Part], *, unused: str) -> None:
        """If the final parts are stored, keep only them and the older ones for rewinds."""
        is_default = self._config.checkpoints_kept == NodeConfig().checkpoints_kept
        if final and all(map(self._files.has, final)):
            await self.forget(unused)
            if is_default:
                await self._files.prune(self._retained, frozenset(self._unaligned), kept=1)

    async def abandon(self, part: Part, compute: ComputeThread, *, steps: int) -> Abandoned:
        """Write a part where it is neither resumed nor expires. The result says whether that worked. Never raises."""
        item = Abandoned(part.version, steps)
        if self.enabled:
            item = await self._abandoned.store(part, compute, item)
        await self._abandoned.record(item)
        return item

    async def forget_from(self, version: int) -> None:
        """Delete the checkpoints from this version on."""
        await self._files.forget_from(version)

    async def scan(self, version_max: int | None = None) -> list[Checkpoint]:
        """Return the readable checkpoints, newest first. Others are reported in the log and `status`."""
        return await self._files.scan(version_max) if self.enabled else []

    async def load(
        self, checkpoint: Checkpoint, expected: Mapping[str, TensorSpec] | None
    ) -> dict[str, Tensor] | None:
        """Verify and load a checkpoint. If rejected, report it and return None; try an older one."""
        return await self._files.load(checkpoint, expected)

    def refuse(self, path: Path, reason: str) -> None:
        """Mark a checkpoint as unusable, and report it once."""
        self._files.refuse(path, reason)

    def put_aside(self) -> str:
        """Rename the checkpoint directory, whose history has ended but which the user may still want."""
        aside = self._folder.with_name(f"{FOLDER}-given-up")
        self.best.clear()
        try:
            self._files.move_to(aside)
        except OSError as error:
            self._problems.note_disk_error(f"checkpoints cannot be set aside: {error.strerror}")
        return str(aside)

    # --- helpers ---

    @property
    def _size_bytes(self) -> int:
        """What one checkpoint of everything writes. The best model passes through a spool file first."""
        return self._files.size_bytes + 2 * self.best.size_bytes

    @property
    def _spares_disk(self) -> bool:
        """Whether the size of the checkpoints, rather than a setting, decides how often they are written."""
        every_s = self._config.checkpoint_every_s
        every = self._config.checkpoint_every_steps
        return every is None and spacing_s(every_s, self._size_bytes) > every_s

    async def _save(self, part: Part, compute: ComputeThread, *, is_urgent: bool) -> bool:
        async def attempt() -> None:
            await self._write(part, *await self._files.copy(part, compute))

        try:
            async with self._in_order:
                if not self._files.has(part):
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
            await self._files.in_writer(lambda: self.best.flush(unix_s()))
        except OSError:
            raise
        except Exception as error:  # noqa: BLE001 - the boundary: retried with the next checkpoint
            self._problems.note_failure(_BEST_MODEL, error)
        else:
            self._problems.forget(_BEST_MODEL)

    async def _write(self, part: Part, version: int, copied: Copied, facts: PartFacts) -> None:
        """Raises OSError."""
        await self._files.write(part, version, copied, facts)
        self.unwritten.pop(part.name, None)
        self._passed_over.discard(part.name)
        self._problems.note_written(part.name)
        await self._files.prune(self._retained.union(part.needs), frozenset(self._unaligned))

    def _note_unwritten(self, part: Part, error: Exception) -> None:
        if isinstance(error, OSError):
            self._problems.note_refusal(part.name, error)
            self.unwritten[part.name] = part.version
            self._refusal.set()
        else:
            self._problems.note_failure(part.name, error)

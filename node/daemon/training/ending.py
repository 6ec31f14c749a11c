"""Keeps the record of a run's end (`swarm.runtime.state.final`), and finishes from it without a quorum."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import trio

from murmura.node.modes import info_of
from murmura.node.stored.checkpoints.judged import judged_inventory
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.node.stored.exports.destination import fingerprint, guard_for
from murmura.protocols.models.export_guard import ExportGuard, LesserModelError
from murmura.protocols.run import RunSpec
from murmura.swarm.mode import Concluding, ExportRefusedError, Mode, Progress
from murmura.swarm.mode_info import GUARD, ExportOptions
from murmura.swarm.runtime.state.final import FinalRecord, read_final, revision_of, write_final

if TYPE_CHECKING:
    from murmura.swarm.results.export.stored_model import StoredModel

log = logging.getLogger(__name__)

REJOIN_S: Final = 20.0
"""A restarted node first looks for members: they may have an amendment, or need its parts."""
_LOOK_S: Final = 1.0
_RECORD: Final = "the record of the final model"
_REJOINING: Final = f"the other members of this finished run, for at most {REJOIN_S:.0f} s"
_COMPLETE: Final = "nothing: the run is complete; `murmura export PATH` writes the model"


class Ending:
    """The end of one run on this node.

    Args:
      folder: the run's directory.
      live: returns the progress of the mode alone.
    """

    def __init__(
        self,
        run: RunSpec,
        folder: Path,
        checkpoints: Checkpoints,
        mode: Mode,
        live: Callable[[], Progress],
    ) -> None:
        self.destination: Path | None = None
        """Where the job or the team's queue is to write the final model."""
        self._run = run
        self._folder = folder
        self._checkpoints = checkpoints
        self._mode = mode
        self._concluding = mode if isinstance(mode, Concluding) else None
        self._live = live
        self._is_enabled = checkpoints.enabled and not run.data.is_scripted
        self._is_divided = len(info_of(run.mode).checkpoint_parts(run)) > 1
        self._record: FinalRecord | None = None
        self._stored_name = ""
        """The name in the record on disk, which follows `_record` by one write."""
        self._has_read = False
        self._has_result = False
        self._has_looked = False
        """The time for rejoining has passed, and the disk has been checked for the result."""
        self._updating = trio.Lock()
        self._unscored: tuple[tuple[str | None, str], dict[str, Any]] | None = None
        """The name and the fingerprint of what was exported before the score, and its facts."""

    @property
    def sha256(self) -> str:
        """The final model's hash; empty while it is unknown."""
        return self._record.sha256 if self._record else ""

    @property
    def is_outdated(self) -> bool:
        """Whether the disk records another final model than the mode's, so that an export would fail."""
        return self._differs_from_stored(self._name)

    async def run(self, is_loading: Callable[[], bool]) -> None:
        """Until cancelled. While `is_loading`, the mode has had no chance to rejoin its members."""
        since_s = trio.current_time()
        while self._is_enabled and self._concluding:
            await self.update()
            if is_loading() or not self._lacks_members(self._live()):
                self._has_result = False
                since_s = trio.current_time()
            elif not self._has_result and trio.current_time() >= since_s + REJOIN_S:
                self._has_result = await self.is_collected() or await self._identify()
                self._has_looked = True
                since_s = trio.current_time()
            await trio.sleep(_LOOK_S)

    def annotate(self, live: Progress) -> Progress:
        """Report the run as finished, if this node has its result and only members are missing."""
        if self._differs_from_stored(self._name_at(live)):
            return replace(live, finished=False, waiting_for=_RECORD)
        if not self._lacks_members(live):
            return live
        if not self._has_result:  # the mode's own advice would be to give up what it lacks
            is_rejoining = self.sha256 and live.waiting_for and not self._has_looked
            return replace(live, waiting_for=_REJOINING) if is_rejoining else live
        steps = self._run.training.steps
        if (loss := self._checkpoints.best.history.loss_at(steps)) is None:
            loss = live.held_out_loss
        return replace(
            live, finished=True, step=steps, steps=steps, held_out_loss=loss, waiting_for=_COMPLETE
        )

    async def update(self) -> None:
        """Record the model with which the mode has finished."""
        async with self._updating:
            if self._is_enabled and not self._has_read:
                self._record = await trio.to_thread.run_sync(read_final, self._folder, self._run)
                self._stored_name = self._record.name if self._record else ""
                self._has_read = True
            before = self._record
            if (name := self._name) is None or name == self._stored_name:
                return
            await self._store(FinalRecord(revision=revision_of(self._run), name=name))
            await self._identify()
            if before and before.sha256 not in ("", self.sha256):
                log.warning(
                    "the members have agreed on another final model than this node had;"
                    " repeat any earlier export"
                )

    async def export(
        self, path: Path, options: Mapping[str, Any], *, force: bool, needs_final: bool
    ) -> dict[str, Any]:
        """Write the mode's model, or the stored final one. Raises as `Mode.export`, or NodeError."""
        if force or options.get("best") or not self._concluding:
            return await self._mode.export(path, options)
        await self.update()
        name = self._name
        if self._unscored and self.sha256 and not options:
            written, facts = self._unscored
            if written == (name, await trio.to_thread.run_sync(fingerprint, path)):
                return facts
        guard = await trio.to_thread.run_sync(guard_for, path, self._run, self.sha256, needs_final)
        facts = await self._export_guarded(path, options, guard)
        record = self._record
        if record and guard.seen and not record.sha256 and record.name == name == self._name:
            await self._store(replace(record, sha256=guard.seen))
        return facts

    async def note_unscored(self, path: Path, facts: Mapping[str, Any]) -> None:
        """Remember an export that precedes the score, so that its weights are not written again."""
        name = self._concluding.final_name() if self._concluding else None
        written = name, await trio.to_thread.run_sync(fingerprint, path)
        self._unscored = written, {**facts, "warnings": []}

    async def is_collected(self) -> bool:
        """Tell whether the destination still has the final model that this node wrote there."""
        if not (self.destination and self._record and (written := self._record.export)):
            return False
        return written == await trio.to_thread.run_sync(fingerprint, self.destination)

    async def note_collected(self, path: Path, sha256: str) -> None:
        """Remember an export, unless the final model has changed from the one with this hash."""
        written = await trio.to_thread.run_sync(fingerprint, path)
        if self._record and self.sha256 and sha256 in ("", self.sha256):
            await self._store(replace(self._record, export=written, export_path=str(path)))

    @property
    def _name(self) -> str | None:
        return self._name_at(self._live())

    def _name_at(self, live: Progress) -> str | None:
        if not (self._is_enabled and self._concluding and live.finished):
            return None
        return self._concluding.final_name()

    def _differs_from_stored(self, name: str | None) -> bool:
        return bool(self._stored_name) and name not in (None, self._stored_name)

    def _lacks_members(self, live: Progress) -> bool:
        """Members with whole models finish by themselves, once they have compared them."""
        if live.finished or live.diverged or live.disputed:
            return False
        is_at_end = self._record is not None and live.step == self._run.training.steps
        return not live.in_run or (self._is_divided and is_at_end)

    async def _export_guarded(
        self, path: Path, options: Mapping[str, Any], guard: ExportGuard
    ) -> dict[str, Any]:
        needs_mode = bool(options.get("checkpoint"))
        options = {**options, GUARD: guard}
        from_disk = partial(
            trio.to_thread.run_sync, self._export_stored, path, ExportOptions.of(options)
        )
        if not (needs_mode or self._live().finished) and (facts := await from_disk()):
            return facts
        try:
            return await self._mode.export(path, options)
        except (ExportRefusedError, LesserModelError):
            if not needs_mode and (facts := await from_disk()):
                return facts
            raise

    def _export_stored(self, path: Path, options: ExportOptions) -> dict[str, Any] | None:
        from murmura.node.stored.exports.checkpoints import write_model  # loads torch

        found = self._load() if self.sha256 else None
        return write_model(path, self._run, found[0], options) if found else None

    async def _identify(self) -> bool:
        """Record the hash of the final model on this disk, and return whether all of it is there."""
        record = self._record
        # Without a record, only a pipeline's last step is known to be final.
        if self._checkpoints.unwritten or not (record or info_of(self._run.mode).stages(self._run)):
            return False
        found = await trio.to_thread.run_sync(self._load, abandon_on_cancel=True)
        if found and not self.sha256 and self._record == record:
            record = record or FinalRecord(revision=revision_of(self._run), name="")
            await self._store(replace(record, sha256=found[1]))
        return found is not None

    def _load(self) -> tuple[StoredModel, str] | None:
        from murmura.node.stored.exports.checkpoints import find_final  # loads torch

        stored = judged_inventory(self._folder, self._run)
        if self._record is None:
            has_diverged = stored.history.diverged_at is not None
            if has_diverged or not stored.standing(self._run.training.steps).is_settled:
                return None
        return find_final(self._run, stored.states, self.sha256)

    async def _store(self, record: FinalRecord) -> None:
        self._record = record
        write = partial(write_final, self._folder, self._run, record)
        await self._checkpoints.store(_RECORD, write)
        self._stored_name = record.name

"""Training as a node service: runs a mode under the supervisor.

This module is mode-agnostic and torch-free. `node.modes` loads the mode and torch in a thread.
"""

from __future__ import annotations

import dataclasses
import gc
import logging
import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import trio

from murmura.node.daemon.files.run_end import RunEnd
from murmura.node.daemon.files.run_files import RunFiles
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.training.ending import Ending
from murmura.node.daemon.training.mode_duty import DutyService
from murmura.node.errors import ControlError, NodeError
from murmura.node.machine.host.heap import trim_above
from murmura.node.machine.host.logs import NO_DISPLAY
from murmura.node.services import Generating
from murmura.node.stored.discarded import discarded_notice
from murmura.node.stored.exports.destination import exported_step
from murmura.node.stored.exports.options import (
    NEWEST_IS_BEST,
    best_model_advice,
    check_options,
    export_failure,
    final_model_advice,
    lesser_model,
    no_best_model,
)
from murmura.node.stored.forecast.joining import another_machine_saves
from murmura.node.stored.forecast.memory import (
    check_fits,
    forecasts,
    heap_target_bytes,
    resident_layers_max,
    room_for_activations,
)
from murmura.node.stored.history.model_card import write_credits
from murmura.node.stored.replacing import keep_edits
from murmura.node.stored.run_file.file_places import text_from_members
from murmura.node.stored.run_file.reading import check_node_options, options_of, refused_pattern
from murmura.protocols.learning.divergence import HALTED
from murmura.protocols.learning.validation import best_model_warnings
from murmura.protocols.models.export_guard import LesserModelError
from murmura.protocols.run import RunSpec
from murmura.protocols.run.judging import loss_limits, result_problem
from murmura.protocols.run.overfitting import Overfitting
from murmura.protocols.run.traits import Feature
from murmura.protocols.status.mode import TrainingSection, ValidationStatus
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.model_files.cache_folder import (
    QUANTIZED,
    CacheFolder,
    caching,
    clear_cache,
)
from murmura.swarm.inputs.model_files.folder import is_gguf
from murmura.swarm.inputs.model_files.offline import import_libraries
from murmura.swarm.mode import (
    Audited,
    ExportRefusedError,
    Forceable,
    KeepsModel,
    Mode,
    Progress,
    Publishing,
    Replacing,
    Replicating,
    ServesResults,
    StageMissingError,
    StoresResults,
)
from murmura.swarm.mode_info import merge_of, merges
from murmura.swarm.runtime.hosting.errors import ClosedError
from murmura.swarm.runtime.hosting.progress import Activity
from murmura.swarm.runtime.recutting import Recutter, Recutting
from murmura.swarm.runtime.state.checkpoint import CheckpointRefusedError

if TYPE_CHECKING:
    from murmura.node.daemon.training.gpu_watch import GpuWatch
    from murmura.swarm.results.staged_inference.client import GenerationClient
    from murmura.swarm.runtime.resources import Resources
    from murmura.swarm.training.learner.learner import Learner

log = logging.getLogger(__name__)

FINAL_EVALUATION: Final = "the final evaluation"
_NOTHING: Final = "nothing:"
"""Starts a mode's `waiting_for` once it has trained all steps, which precedes the final score."""
_MONITOR_S: Final = 1.0
_LAST_CHECKPOINT_S: Final = 4.0
"""The most drain time reserved for the last checkpoint. A slower one gets overtime."""
_STEP_SHARE: Final = 0.25
"""A step that takes more than this share of a drain's time is interrupted."""


def files_of(participation: Participation, service: str) -> RunFiles:
    run = participation.local_run()
    end = RunEnd(participation.transfers, participation.checkpoints, run)
    return RunFiles(
        participation.transfers,
        run,
        end,
        told=partial(participation.machine.lifecycle.needs_state, service),
    )


class TrainingService:
    """Runs a mode on this node."""

    def __init__(
        self,
        participation: Participation,
        mode: Mode,
        files: RunFiles | None = None,
        gpu: GpuWatch | None = None,
    ) -> None:
        self._participation = participation
        self._machine = participation.machine
        self._gpu = gpu
        self._resources: Resources | None = None
        self.name = mode.name
        self._refused = ""
        """Why the run's data is not read; the node then waits for the final model."""
        self._endpoints = participation.phase_endpoints(mode.limits)
        self._running = trio.CancelScope()
        self._in_phase = trio.Lock()
        self._has_phase = trio.Event()
        """Unset between two phases."""
        self._weight_cache = participation.membership.folder / QUANTIZED
        self._discarded = ""
        self._has_predecessor = False
        self._take_phase(mode, files or files_of(participation, mode.name))

    def _take_phase(self, mode: Mode, files: RunFiles) -> None:
        participation = self._participation
        self._mode = mode
        self._files = files
        self._forecasts = forecasts(participation.run)
        self._has_drained = False
        self._ending = Ending(
            files.run,
            participation.membership.folder,
            participation.checkpoints,
            mode,
            self._live_progress,
        )
        self._has_phase.set()

    @property
    def gpu(self) -> GpuWatch | None:
        return self._gpu

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        while True:
            phase = self._has_phase
            await phase.wait()
            async with self._in_phase:
                with trio.CancelScope() as self._running:
                    can_compute = self._gpu is None or await self._gpu.works()
                    if can_compute and self._machine.lifecycle.takes_work:
                        run = self._files.run
                        layers = resident_layers_max(run, self._machine.config)
                        with caching(run.model.folder, CacheFolder(self._weight_cache, layers)):
                            await self._run_mode(task_status)
            if phase is self._has_phase:
                await trio.sleep_forever()
            task_status = trio.TASK_STATUS_IGNORED

    async def end_phase(self) -> Learner | None:
        """End a mode that has drained, and return its model if the next phase can use that."""
        model = self._mode.loaded_model() if isinstance(self._mode, KeepsModel) else None
        self._has_phase = trio.Event()
        self.end()
        async with self._in_phase:
            return model

    def start_phase(self, mode: Mode, files: RunFiles) -> None:
        """After `end_phase`, run the mode of the run's new phase."""
        if files.run.phase_id != self._files.run.phase_id:  # otherwise members keep their streams
            self._endpoints = self._participation.phase_endpoints(mode.limits)
        destination = self._ending.destination
        self._take_phase(mode, files)
        self._ending.destination = destination
        self._has_predecessor = True

    def end(self) -> None:
        """Cancel the mode of a node that has drained, or whose GPU has failed."""
        self._running.cancel()

    async def _end_after(self, event: trio.Event) -> None:
        await event.wait()
        self.end()

    async def _run_mode(self, task_status: trio.TaskStatus[None]) -> None:
        # Loads torch: this module is imported before READY.
        from murmura.swarm.runtime.resources import open_resources

        machine = self._machine
        participation = self._participation
        run = participation.run
        mode = self._mode
        # A joining peer only now learns what the run offers, and must not deviate from its options.
        node_options = options_of(machine.config)
        check_node_options(run, node_options)
        check_fits(run, machine.config)
        if text_from_members(run, node_options, participation.membership.folder) is None:
            self._refused = refused_pattern(run, node_options) or ""
        if self._refused:
            log.error("not training: %s", self._refused)
            machine.lifecycle.needs_state(
                self.name, "waiting for permission to read the run's text"
            )
            task_status.started()
            task_status = trio.TASK_STATUS_IGNORED
            if not run.data.is_text:
                await trio.sleep_forever()  # a classifier's shape depends on its data
            await self._files.end.wait()
            self._refused = ""
        machine.lifecycle.needs_state(self.name, "starting to train")
        folder = participation.membership.folder
        self._discarded = await trio.to_thread.run_sync(discarded_notice, folder, run)
        async with (
            open_resources(
                machine.host,
                run.phase_id,
                run_key=participation.membership.run_key,
                guard=machine.guard,
                rates=machine.rates,
                call_pauses=machine.call_pauses,
                limits=mode.limits,
                threads=machine.config.threads_per_device,
                nice=machine.config.nice,
                batch_max=mode.batch_max,
                device=machine.config.device,
                spare_bytes=room_for_activations(run, machine.config),
                speedups=machine.config.speedups,
            ) as resources,
            trio.open_nursery() as nursery,
        ):
            self._resources = resources
            if self._gpu is not None:
                nursery.start_soon(self._end_after, self._gpu.failed)
            if (target := heap_target_bytes(run, machine.config)) is not None:
                nursery.start_soon(trim_above, target)
            loaded = trio.Event()
            nursery.start_soon(
                self._ending.run, lambda: not (loaded.is_set() or self._files.problem)
            )
            if run.model.directory:
                nursery.start_soon(
                    partial(trio.to_thread.run_sync, import_libraries, abandon_on_cancel=True)
                )
            try:
                await self._files.fetch(resources.codec)
                nursery.start_soon(self._files.give)
                nursery.start_soon(self._files.restore, resources.codec)
                if self._files.shards:
                    nursery.start_soon(self._files.shards.run)
                await trio.to_thread.run_sync(participation.checkpoints.best.restore)
                limits = loss_limits(run, participation.checkpoints.best.history)
                participation.checkpoints.best.is_collapsed = limits.is_collapsed
                if duty := machine.services.find(DutyService):
                    self._endpoints = duty.endpoints
                    await duty.relieve()
                if self._has_predecessor:  # this mode needs its memory
                    await resources.compute.run_own(_collect_models)
                await nursery.start(mode.run, resources)
                loaded.set()
                nursery.start_soon(self._monitor)
                nursery.start_soon(
                    participation.checkpoints.keep_retrying, mode.parts, resources.compute
                )
                await self._endpoints.open(mode.wire())
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._resources = None
                self._endpoints.close()
                machine.guard.counts_on = lambda peer: False  # the mode's function holds its model

    async def _monitor(self) -> None:
        """Store divergence for later exports, and log warnings and clean up when the run finishes."""
        was_finished = False
        while True:
            await trio.sleep(_MONITOR_S)
            progress = self.progress()
            if self._record_divergence(progress):
                await self._participation.checkpoints.save_best()
            if progress.finished and not was_finished:
                for warning in progress.warnings:
                    log.warning("%s", warning, extra=NO_DISPLAY)  # `terminal.end_lines` has it
                await trio.to_thread.run_sync(clear_cache, self._weight_cache)
            was_finished = bool(progress.finished)

    def unstored(self) -> list[str]:
        """After a drain, name the mode's state that is written once the disk has room."""
        if self._resources is None:
            return []
        checkpoints = self._participation.checkpoints
        if checkpoints.lost.keys() & checkpoints.unwritten.keys():
            return ["its model"]
        return list(self._mode.unsaved()) if isinstance(self._mode, StoresResults) else []

    def _record_divergence(self, progress: Progress) -> bool:
        """Return whether anything changed. A run has recovered once it passes the failed step."""
        store = self._participation.checkpoints.best
        step = progress.step or 0
        before = store.history.diverged_at
        if progress.diverged:
            # At the end, a restart stays halted.
            is_at_end = step + 1 >= self._participation.run.training.steps
            if before is None or (is_at_end and progress.waiting_for == HALTED):
                store.set_diverged(step)
        elif progress.in_run and before is not None and (step > before or progress.finished):
            store.set_diverged(None)
        return store.history.diverged_at != before

    async def drain(self, deadline_s: float) -> None:
        """Let the mode hand over, then checkpoint what remains; replicated state matters less."""
        if self._gpu is not None and (self._gpu.is_taken or self._gpu.failed.is_set()):
            return  # the state is not loaded, unreadable, or in the middle of a step
        self._participation.checkpoints.leave_with(self._mode.parts())
        if self._resources is not None:
            self._resources.interrupt(_STEP_SHARE * deadline_s)
        try:
            if self._ending.is_outdated:
                await self._ending.update()
            if not self._has_drained:
                self._has_drained = True
                await self._mode.drain(deadline_s - min(_LAST_CHECKPOINT_S, deadline_s / 4))
        finally:  # a failed handover must not prevent the checkpoint
            if self._resources is not None:
                self._record_divergence(self.progress())
                self._resources.interrupt()
                parts = self._mode.parts()
                compute = self._resources.compute
                await self._machine.overtime.cover(
                    partial(self._participation.checkpoints.save_last, parts, compute)
                )
            if isinstance(self._mode, StoresResults):
                self._participation.checkpoints.lost.update(self._mode.unsaved())
        if self._weight_cache.exists() and self.progress().finished:  # a job may outrun `_monitor`
            await trio.to_thread.run_sync(clear_cache, self._weight_cache)

    def progress(self) -> Progress:
        """Return the training progress in O(1)."""
        return self._ending.annotate(self._live_progress())

    def _live_progress(self) -> Progress:
        if problem := self._refused or self._files.problem or (self._gpu and self._gpu.problem):
            return Progress(finished=False, problems=(problem,))
        progress = self._mode.progress()
        if self._files.is_downloading:
            progress = dataclasses.replace(progress, resting=True)
        if self._files.shards:
            progress = self._files.shards.annotate(progress)
        history = self._participation.checkpoints.best.history
        run = self._participation.run
        overfitting = Overfitting(run, history, progress.answers)
        # In gossip, averaging with a distant model raises the loss for a while.
        if run.shares_steps and (jump := overfitting.jump_problem):
            progress = dataclasses.replace(progress, problems=(*progress.problems, jump))
        notices = (*overfitting.warnings, self._files.completion, self._discarded)
        if warnings := tuple(filter(None, notices)):
            progress = dataclasses.replace(progress, warnings=(*progress.warnings, *warnings))
        if progress.finished is None:
            at_end = progress.steps is not None and progress.step == progress.steps
            progress = dataclasses.replace(progress, finished=at_end)
        if not progress.finished and (progress.waiting_for or "").startswith(_NOTHING):
            progress = dataclasses.replace(progress, waiting_for=FINAL_EVALUATION)
        return self._judge_result(progress)

    def _judge_result(self, progress: Progress) -> Progress:
        """A diverged run is not finished, except for a script, whose loop would never end."""
        history = self._participation.checkpoints.best.history
        run = self._participation.run
        if not progress.finished or run.data.is_scripted:
            return progress
        problems = progress.problems
        if not progress.diverged:
            if not (problem := result_problem(run, history, progress.held_out_loss)):
                return progress
            problems = (problem, *problems)
        return dataclasses.replace(
            progress, finished=False, diverged=True, waiting_for=HALTED, problems=problems
        )

    @property
    def task_seconds(self) -> float:
        return self._resources.task_seconds if self._resources is not None else 0.0

    def generation(self) -> GenerationClient | None:
        return self._mode.generation() if isinstance(self._mode, Generating) else None

    def recutter(self) -> Recutter | None:
        return self._mode.recutter() if isinstance(self._mode, Recutting) else None

    def publishing(self) -> Publishing | None:
        return self._mode if isinstance(self._mode, Publishing) else None

    def replacing(self) -> Replacing | None:
        return self._mode if isinstance(self._mode, Replacing) else None

    def forceable(self) -> Forceable | None:
        return self._mode if isinstance(self._mode, Forceable) else None

    def serves_results(self) -> ServesResults | None:
        return self._mode if isinstance(self._mode, ServesResults) else None

    def is_replicating(self) -> bool:
        return isinstance(self._mode, Replicating) and self._mode.is_replicating()

    def activities(self) -> list[Activity]:
        threads = self._resources.threads if self._resources is not None else ()
        return [thread.activity for thread in threads]

    def status(self) -> Mapping[str, object]:
        """Return the mode's status section: the common fields, then its own."""
        live = self.progress()
        progress = live.status()
        if live.held_out_loss is None and live.step is not None:  # as after an amendment
            progress["held_out_loss"] = self._participation.timeline.validation_at(live.step)
        if self._gpu is not None and self._gpu.warning:  # about the machine, so not for exports
            progress["warnings"].append(self._gpu.warning)
        common: TrainingSection = {
            "final_sha256": self._ending.sha256 or None,
            "forecast": [dataclasses.asdict(part) for part in self._forecasts],
        }
        if self._files.shards:
            common["shards"] = self._files.shards.feed.detail()
        own = self._mode.detail()
        if "another_machine_saves" not in own:
            common["another_machine_saves"] = another_machine_saves(self._participation.run, live)
        return {**progress, **self._validation_status(progress["held_out_loss"]), **common, **own}

    def _validation_status(self, loss: float | None) -> ValidationStatus:
        participation = self._participation
        history = participation.checkpoints.best.history
        # An amendment may move the first step, and a node that joined later knows only that one.
        first_step = (participation.membership.original or participation.run).first_step
        initial = history.initial_loss(first_step)
        recorded = participation.timeline.validation
        if participation.run.amendment and recorded and recorded[0].step == first_step:
            initial = recorded[0].loss
        steps = {record.loss: record.step for record in recorded[-1:]}
        steps |= {entry.loss: entry.step for entry in history.entries[-2:]}
        return {
            "held_out_step": steps.get(loss),
            "initial_held_out_loss": initial,
            "best_held_out_loss": history.best.loss if history.best else None,
            "best_step": history.best.step if history.best else None,
        }

    async def check_format(self, path: Path) -> None:
        """Raise NodeError if the model lacks the format that the path asks for."""
        try:
            if is_gguf(path):
                await trio.to_thread.run_sync(_check_gguf, path, self._files.run)
        except DataError as error:
            raise NodeError(str(error)) from error

    def expect_result(self, path: Path) -> None:
        """Announce `collect`, so that the final model at this path counts as stored."""
        self._ending.destination = path

    @property
    def final_sha256(self) -> str:
        return self._ending.sha256

    async def collect_unscored(self, path: Path) -> bool:
        """Write a sound final model to an unused path, for `collect` to complete. Raises NodeError."""
        checkpoints = self._participation.checkpoints
        verdict = self._judge_result(dataclasses.replace(self._live_progress(), finished=True))
        is_taken = await trio.to_thread.run_sync(os.path.lexists, path)
        if verdict.diverged or is_taken or not checkpoints.enabled:
            return False
        await self._ending.note_unscored(path, await self._export(path, {}, needs_final=True))
        return True

    async def collect(
        self, path: Path, *, may_take_last: bool = True
    ) -> tuple[int | None, list[str]]:
        """Write the run's result unless it is there already. Raises NodeError.

        Returns its step, if that is not the last, and warnings.

        Args:
          may_take_last: if a better, earlier model cannot be read.
        """
        self.expect_result(path)
        await self._ending.update()
        run = self._participation.run
        if await self._ending.is_collected():
            step = await trio.to_thread.run_sync(exported_step, path, run)
            return (step if step and step < run.training.steps else None), []
        sha256 = self._ending.sha256
        warnings = await trio.to_thread.run_sync(keep_edits, path)
        history = self._participation.checkpoints.best.history
        facts = None
        if Overfitting(run, history, self.progress().answers).better_step:
            try:
                facts = await self._export(path, {"best": True})
            except NodeError as error:
                if not may_take_last:
                    raise
                warnings.append(f"saving the last model instead of a better one: {error.reason}")
        step = facts["step"] if facts else None
        facts = facts or await self._export(path, {}, needs_final=True)
        await self._ending.note_collected(path, sha256)
        return step, [*warnings, *facts.get("warnings", ())]

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write the model. Raises NodeError."""
        others = {name: value for name, value in options.items() if name != "force"}
        return await self._export(path, others, force=bool(options.get("force")))

    async def _export(
        self,
        path: Path,
        options: Mapping[str, Any],
        *,
        force: bool = False,
        needs_final: bool = False,
    ) -> dict[str, Any]:
        participation = self._participation
        check_options(self.name, options)
        notes = []
        if options.get("best") and participation.run.teaches_facts:
            options = {**options, "best": False}
            notes = [NEWEST_IS_BEST]
        checkpoints = participation.checkpoints
        best = options.get("best")
        if best and not (checkpoints.enabled and checkpoints.best.history.best):
            raise no_best_model()
        progress = self.progress()
        run = self._files.run
        try:
            await self.check_format(path)  # refuse before minutes of downloading
            merged = merges(run.model, merge_of(options))
            warnings = await self._files.fetch_for_export(path, merged=merged)
            facts = await self._ending.export(path, options, force=force, needs_final=needs_final)
            if not run.traits.has(Feature.SHARED_MODEL):
                return facts  # this node's progress and score describe only its own work
            is_recorded = self._ending.sha256 and not force and facts["step"] == run.training.steps
            if not (progress.finished or is_recorded):
                warnings.insert(0, "the run has not finished: this is not the final model")
            elif not best and facts["step"] < run.training.steps:
                warnings.insert(0, "this is not the final model: some of its parts are offline")
            answers = progress.answers
            if best and answers:
                answers = answers.at(facts["step"])
            is_scored = not (options.get("consensus") or merge_of(options) == "original")
            step = facts.get("step", progress.step or 0)
            loss = checkpoints.best.history.loss_at(step) if is_scored else None
            warnings += await trio.to_thread.run_sync(
                partial(write_credits, validation_loss=loss),
                path,
                run,
                step,
                participation.ledger.entries(),
                answers if is_scored else None,
            )
            if best:
                warnings += best_model_warnings(facts["step"], participation.run.first_step)
            else:
                warnings += progress.warnings
                if progress.diverged and checkpoints.enabled:
                    warnings += best_model_advice(run, checkpoints.best.history.best)
                elif progress.finished and checkpoints.enabled:
                    warnings += final_model_advice(
                        Overfitting(run, checkpoints.best.history, progress.answers)
                    )
            if isinstance(self._mode, Audited):
                standing = await self._mode.standing(facts["step"])
                facts |= {"unchecked_steps": standing.unchecked}
                warnings += [text for text in standing.warnings if text not in warnings]
            return facts | {
                "warnings": [*notes, *facts.get("warnings", ()), *warnings, *progress.problems]
            }
        except LesserModelError as error:
            raise lesser_model(path, error) from error
        except StageMissingError as error:
            raise ControlError(
                "not-now",
                str(error),
                "try again in a moment; if a member has left, restart it, or add"
                " a copy of that member's state directory with `murmura export PATH --also DIR`",
            ) from error
        except (ExportRefusedError, ClosedError) as error:  # a pause or a stop ends the mode
            raise ControlError(
                "not-now",
                str(error),
                "try again in a moment; `murmura checkpoints export PATH` writes a stored model",
            ) from error
        except CheckpointRefusedError as error:
            raise NodeError(
                f"the checkpoint cannot be read: {error}",
                "`murmura checkpoints export --best PATH` writes the best intact one",
            ) from error
        except DataError as error:
            raise NodeError(str(error)) from error
        except OSError as error:
            raise export_failure(path, error) from error


async def training_of(participation: Participation) -> TrainingService:
    """Wait until a node that hosts or trains has started its mode."""
    while (training := participation.machine.services.find(TrainingService)) is None:  # noqa: ASYNC110 - polls
        await trio.sleep(_MONITOR_S)
    return training


def _collect_models() -> None:
    """What an autograd graph refers to becomes garbage only once that graph has been freed."""
    gc.collect()
    gc.collect()


def _check_gguf(path: Path, run: RunSpec) -> None:
    from murmura.swarm.results.export.gguf.writing import check_gguf  # loads torch

    check_gguf(path, run)

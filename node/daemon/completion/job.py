"""`murmura run --export PATH --exit-when-done`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import trio

from murmura.node.daemon.completion.delivery import Delivery
from murmura.node.daemon.completion.service import Completion
from murmura.node.daemon.participation.crediting import ask_members
from murmura.node.daemon.participation.participation import Participation, Saved
from murmura.node.daemon.training.service import TrainingService, training_of
from murmura.node.errors import ConfigError, NodeError, UndeliveredError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.logs import DETAIL
from murmura.node.modes import info_of
from murmura.node.stored.exports.destination import (
    MODEL_FILE,
    check_destination,
    default_destination,
    exported_run,
    exported_step,
    prepare_directory,
)
from murmura.node.stored.replacing import set_aside
from murmura.node.stored.run.versions import Version
from murmura.protocols.learning.divergence import HALTED
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.state.checkpoint import FOLDER
from murmura.swarm.runtime.state.final import read_final
from murmura.swarm.training.answers.stored import stored_overfitting

log = logging.getLogger(__name__)

_POLL_S: Final = 1.0
_EXPORT_RETRIES: Final = 3
_RETRY_S: Final = 5.0
_STUCK_S: Final = 900.0
"""How long an error may keep an unattended node from training."""


@dataclass(slots=True, kw_only=True)
class Job:
    """What a node does at the end of its run, or of the last run in its queue."""

    export: Path | None = None
    """An absolute path."""
    is_directory: bool = False
    """`export` was typed with a final slash, which `check` resolves once the run is known."""
    exits: bool = False
    other_versions: Sequence[Version] = ()
    """If `export` has the model of one of these, that is renamed once this run has finished."""
    on_done: Callable[[Participation, int | None], None] = lambda participation, step: None
    """Called when the run has finished and any export is complete, with the result's step if
    that is not the last."""
    on_saved: Callable[[Path], None] = lambda path: None
    """Called if the final model is at `export` before it is scored."""
    on_moved: Callable[[Path], None] = lambda path: None
    """Called with the new path of another version's model."""
    stored: str = field(default="", init=False)
    """Describes the checkpoint of a node that has stopped."""
    _is_done: bool = field(default=False, init=False)
    _is_saved: bool = field(default=False, init=False)
    _failure: NodeError | None = field(default=None, init=False)
    _has_left: Callable[[], bool] = field(default=lambda: False, init=False)
    _undelivered: Callable[[], NodeError | None] = field(default=lambda: None, init=False)

    @classmethod
    def as_typed(cls, export: str | None, *, exits: bool) -> Job:
        path = None if export is None else Path(export).expanduser().absolute()
        return cls(export=path, is_directory=(export or "").endswith("/"), exits=exits)

    def check(self, config: NodeConfig, run: RunSpec | None) -> None:
        """Raise NodeError if the export is bound to fail. A joining node lacks the run at first."""
        if config.follow:
            raise ConfigError(
                "--export and --exit-when-done are for one run, but this node follows a team",
                "omit them, or add --no-follow",
            )
        if self.export is None:
            return
        if not (config.host or config.train):
            raise ConfigError("a helper holds no model to export", "omit --export")
        if run and not config.train and info_of(run.mode).only_trainers_export:
            raise ConfigError(
                f"in a {run.mode} run, only a node that trains can export",
                "omit --export or --no-train",
            )
        if self.is_directory and run:
            self.export = prepare_directory(self.export, run)
            self.is_directory = False
        if not (self.is_directory and self.export.is_dir()):
            check_destination(self.export, run, [version.run for version in self.other_versions])

    def is_exported(self, run: RunSpec, folder: Path) -> bool:
        """Tell whether the run in this directory has finished, and its result is at `export`."""
        if self.export is None or (step := exported_step(self.export, run)) is None:
            return False
        records_end = not info_of(run.mode).duty and (folder / FOLDER).is_dir()
        if run.has_conversations and records_end and not read_final(folder, run):
            return False  # the score was interrupted, and may still choose another checkpoint
        return step >= run.training.steps or step == stored_overfitting(folder, run).result_step

    def keep_earlier_export(self, run: RunSpec) -> None:
        """A run that was queued after the export is saved beside it, under its own name."""
        if self.export is None:
            return
        for path in (self.export, self.export / MODEL_FILE):
            if exported_run(path) not in (None, run.run_id):
                self.export = default_destination(run, folder=path.parent)
                self.is_directory = False
                log.info(
                    "%s keeps an earlier run's model; this run's goes to %s", path, self.export
                )

    async def run(
        self, participation: Participation, has_queue: Callable[[], bool] = lambda: False
    ) -> None:
        """Do the job, and ask the node to stop if it is to exit or cannot export."""
        machine = participation.machine
        self._has_left = lambda: participation.has_left
        await participation.joining.run_known.wait()
        try:
            await trio.to_thread.run_sync(self.check, machine.config, participation.local_run())
        except NodeError as error:
            self._fail(participation, error)
            return
        completion = machine.services.find(Completion)
        assert completion is not None
        delivery = machine.services.find(Delivery)
        if self.exits:
            self._undelivered = partial(_undelivered, participation, completion, delivery)
        async with trio.open_nursery() as nursery:
            if delivery and delivery.has_rested:
                nursery.start_soon(self._resume_delivery, participation, delivery)
            nursery.start_soon(self._check_format, participation)
            if self.exits:
                nursery.start_soon(self._give_up_if_stuck, participation, completion)
            while not await self._complete(participation, completion, has_queue):
                while has_queue():  # noqa: ASYNC110 - polls
                    await trio.sleep(_POLL_S)
            nursery.cancel_scope.cancel()
        if self.exits:
            await self._exit_once_delivered(participation, delivery)
            return
        while not has_queue():
            await completion.wait_for_other_result()
            await self._complete(participation, completion, has_queue)

    @property
    def failure(self) -> NodeError | None:
        return self._failure

    def require_done(self) -> None:
        """After the node has stopped, raise NodeError unless the job is complete or given up."""
        if self._failure is not None:
            raise self._failure
        if self._has_left() and not self._is_done:
            return
        if not self._is_done:
            what = f"{self.export} was written" if self.export else "the run had finished"
            what = f"{self.export} was scored" if self._is_saved else what
            hint = "; ".join(filter(None, (self.stored, "the same command resumes the run")))
            raise NodeError(f"stopped before {what}", hint)
        if error := self._undelivered():
            raise error

    async def _resume_delivery(self, participation: Participation, delivery: Delivery) -> None:
        """The job was done before the node began to rest, unless the command has another output."""
        is_exported = partial(self.is_exported, participation.run, participation.membership.folder)
        if self.export is not None and not await trio.to_thread.run_sync(is_exported):
            delivery.load_for_export()
            return
        if self.export is not None:
            step = await trio.to_thread.run_sync(exported_step, self.export, participation.run)
            steps = participation.run.training.steps
            participation.saved = Saved(path=self.export, steps=steps, step=step)
        self._is_done = True
        if self.exits:
            await self._exit_once_delivered(participation, delivery)

    async def _exit_once_delivered(
        self, participation: Participation, delivery: Delivery | None
    ) -> None:
        lifecycle = participation.machine.lifecycle
        while delivery and delivery.is_owed and self._failure is None:
            await trio.sleep(_POLL_S)
            if lifecycle.starts_again:  # an amendment may have extended the run
                return
        lifecycle.drain("the run has finished")

    def _fail(self, participation: Participation, error: NodeError) -> None:
        self._failure = error
        participation.machine.lifecycle.drain("the job cannot be completed")

    async def _check_format(self, participation: Participation) -> None:
        """Whether a model has a GGUF form is known only once its files are here."""
        while participation.progress().step is None:  # noqa: ASYNC110 - polls
            await trio.sleep(_POLL_S)
        training = participation.machine.services.find(TrainingService)
        if self.export and training:
            try:
                await training.check_format(self.export)
            except NodeError as error:
                self._fail(participation, error)

    async def _complete(
        self, participation: Participation, completion: Completion, has_queue: Callable[[], bool]
    ) -> bool:
        """Return False as soon as a run is queued: the team's service then ends this one."""

        async def cancel_once_queued(scope: trio.CancelScope) -> None:
            while not has_queue():  # noqa: ASYNC110 - polls
                await trio.sleep(_POLL_S)
            scope.cancel()

        is_complete = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_once_queued, nursery.cancel_scope)
            if self.export is not None:
                training = await training_of(participation)
                training.expect_result(self.export)
                participation.before_score = partial(
                    self._save, participation, completion, has_queue
                )
            await completion.wait(partial(self._collect, participation))
            is_complete = not has_queue()
            nursery.cancel_scope.cancel()
        return is_complete

    async def _save(
        self, participation: Participation, completion: Completion, has_queue: Callable[[], bool]
    ) -> None:
        """Give the user the model before its score. `_collect` repeats an attempt that fails."""
        if self.export is None or has_queue() or not await completion.is_settled():
            return
        training = await training_of(participation)
        try:
            if await training.collect_unscored(self.export):
                participation.saved = Saved(
                    path=self.export, steps=participation.run.training.steps
                )
                self._is_saved = True
                self.on_saved(self.export)
        except NodeError as error:
            log.info("the export waits for the score: %s", error.reason)

    async def _collect(self, participation: Participation) -> None:
        self._failure = None
        step = None
        try:
            await self._make_way(participation)
            if self.export is not None:
                step = await _export_patiently(participation, self.export)
        except NodeError as error:  # members still get their time
            log.error("the export has failed: %s", error.reason)
            self._failure = error
        else:
            self.on_done(participation, step)
        self._is_done = True

    async def _make_way(self, participation: Participation) -> None:
        if self.export is None or not self.other_versions:
            return
        move = partial(set_aside, self.export, participation.machine.paths, self.other_versions)
        if moved := await trio.to_thread.run_sync(move):
            self.on_moved(moved)

    async def _give_up_if_stuck(self, participation: Participation, completion: Completion) -> None:
        """Waiting for members is no error, however long it takes."""
        step = None
        since_s = trio.current_time()
        while participation.machine.lifecycle.takes_work:
            progress = participation.progress()
            is_due = not (progress.finished or completion.is_amending)
            problem = _problem(participation) if is_due else ""
            if not problem or progress.step != step:
                step = progress.step
                since_s = trio.current_time()
            is_final = progress.waiting_for == HALTED or trio.current_time() - since_s > _STUCK_S
            if problem and is_final:
                self._fail(participation, NodeError(f"the run cannot finish: {problem}"))
            await trio.sleep(_POLL_S)


def _undelivered(
    participation: Participation, completion: Completion, delivery: Delivery | None
) -> NodeError | None:
    """Return an error if this node's machine must not be released yet."""
    again = "repeat this command while they are online"
    if delivery and delivery.is_undelivered:
        return UndeliveredError(
            f"the model has not reached {delivery.owner}",
            f"{again}, or send them what `murmura export PATH` writes; --no-deliver waives this",
        )
    run = participation.run
    is_divided = len(info_of(run.mode).checkpoint_parts(run)) > 1
    if completion.abandoned and is_divided and participation.machine.config.host:
        names = ", ".join(completion.abandoned)
        return UndeliveredError(
            f"members may still need this node's part of the model: {names}",
            f"{again}; --finish-wait-s gives them more time",
        )
    return None


def _problem(participation: Participation) -> str:
    services = participation.machine.services.members
    errors = (service.last_error for service in services if not service.up)
    return next(filter(None, (*participation.progress().problems, *errors)), "")


async def _export_patiently(participation: Participation, path: Path) -> int | None:
    """A stage or an expert may be moving between members. Raises NodeError."""
    for _ in range(_EXPORT_RETRIES):
        try:
            return await _export(participation, path)
        except NodeError as error:
            log.warning("retrying the export: %s", error.reason)
            await trio.sleep(_RETRY_S)
    return await _export(participation, path, may_take_last=True)


async def _export(
    participation: Participation, path: Path, *, may_take_last: bool = False
) -> int | None:
    """Return the result's step, if it is not the last."""
    training = await training_of(participation)
    await trio.to_thread.run_sync(check_destination, path, participation.local_run())
    await ask_members(participation)  # for the list of contributors
    step, warnings = await training.collect(path, may_take_last=may_take_last)
    for warning in warnings:
        log.warning("%s", warning)
    log.info("exported: %s", path, extra=DETAIL)
    participation.saved = Saved(path=path, steps=participation.run.training.steps, step=step)
    return step

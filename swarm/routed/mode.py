"""The `routed` mode: publishes what `Training` yields through `Holding`, and reports both."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.routed.card import Card
from murmura.protocols.status.routed import RoutedSection
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.mode import ExportRefusedError, NotReadyError, Progress, RunContext
from murmura.swarm.routed.exporting import export_experts
from murmura.swarm.routed.holding import Holding
from murmura.swarm.routed.info import MODE
from murmura.swarm.routed.payload import PayloadFormat
from murmura.swarm.routed.stored import StoredExperts
from murmura.swarm.routed.training import DivergedError, Trained, Training
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.whole_model.local_training import LocalTraining

log = logging.getLogger(__name__)

_PUBLISH_S: Final = 2.0
_WITHDRAWN: Final = "your expert stays withdrawn until you run `murmura experts --publish`"
_UNSAVED: Final = (
    "your expert cannot be stored ({error}): free some space before you stop this node"
)
_NO_COPY: Final = (
    "no connected member has your {what} yet: it is sent while this node and another are online"
)


class RoutedMode:
    name = MODE
    batch_max = 1
    limits = Holding.limits

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._local = LocalTraining(context, self._final_model)
        self._training = Training(context, self._local)
        self._training_ended = trio.Event()
        self._holding = Holding(context)
        self._form: PayloadFormat | None = None
        self._trained: Trained | None = None
        self._disk_error = ""
        """Why the trained expert is only in memory."""
        self._diverged = False

    def loaded_model(self) -> Learner | None:
        return self._local.reusable

    def wire(self) -> Mapping[str, Endpoint]:
        return self._holding.wire()

    async def run(
        self, resources: Resources, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        context = self._context
        form = None
        self._local.problem = ""
        self._diverged = False
        try:
            form = self._form = await resources.compute.run_own(PayloadFormat, context.run)
        except DataError as error:
            self._local.stop(str(error))
        async with trio.open_nursery() as nursery:
            await nursery.start(self._holding.run, resources, form.check if form else None)
            context.lifecycle.has_state(self.name, "shares the run's experts")
            task_status.started()
            nursery.start_soon(self._keep_publishing)
            is_due = self._trained is None or self._local.score.pending
            if form and context.options.train and is_due:
                await self._train_and_score(resources, form)

    async def _train_and_score(self, resources: Resources, form: PayloadFormat) -> None:
        """The expert is published meanwhile, so that a stop need not wait for its score."""
        try:
            await self._train(resources, form)
            self._training_ended.set()
            if self._trained is not None:
                score = partial(self._training.score, self._trained, form)
                await self._local.score.once(lambda: resources.compute.run_own(score))
        finally:
            self._local.release()

    async def _train(self, resources: Resources, form: PayloadFormat) -> None:
        """A node that fails has no expert to publish, but still replicates those of others."""
        local = self._local
        try:
            trained = await self._training.run(resources, form)
            await resources.codec.run_own(form.check_untrusted, trained.data)
        except DivergedError as error:
            self._diverged = True
            local.stop(str(error))
        except RemoteProtocolError as error:
            self._diverged = True
            local.stop(f"{error}; the run needs a lower learning rate: `murmura amend --lr RATE`")
        except Exception as error:
            if not (local.stop_if_unfit(error) or local.stop_if_out_of_memory(error, "training")):
                raise
        else:
            self._trained = trained

    def _final_model(self) -> str | None:
        return self._trained.sha256 if self._trained is not None else None

    # --- publishing ---

    async def set_published(self, *, published: bool) -> int:
        """See `swarm.mode.Publishing`."""
        if not published:
            return await self._holding.set_published(published=False)
        if self._trained is None:
            raise NotReadyError("this node has not finished training an expert")
        return await self._holding.decide(self._card_of(self._trained), self._trained.data)

    async def _keep_publishing(self) -> None:
        await self._training_ended.wait()
        while True:
            with suppress(OSError):  # `progress` reports it
                await self._context.checkpoints.with_room(self._publish)
            await trio.sleep(_PUBLISH_S)

    async def _publish(self) -> None:
        """Called repeatedly, because members may return an outdated card of ours. Raises OSError."""
        try:
            if trained := self._unpublished:
                await self._holding.sign(self._card_of(trained), trained.data)
        except OSError as error:
            self._disk_error = error.strerror or str(error)
            raise
        self._disk_error = ""

    @property
    def _unpublished(self) -> Trained | None:
        """The trained expert, unless it is published or withdrawn."""
        trained = self._trained
        own = self._holding.own
        if trained is None or own is None:
            return trained
        is_current = replace(own, version=0, signature=b"") == self._card_of(trained)
        return None if is_current or own.is_withdrawal else trained

    def _card_of(self, trained: Trained) -> Card:
        blank = self._holding.blank
        return replace(blank, sha256=trained.sha256, steps=trained.steps, prompts=trained.prompts)

    def is_replicating(self) -> bool:
        """See `swarm.mode.Replicating`."""
        if (replication := self._holding.replication) is None:
            return True
        catalog = replication.catalog
        return bool(catalog.wanted() or (catalog.own and catalog.copies < len(catalog.members)))

    def result_files(self) -> Mapping[str, str] | None:
        return self._holding.result_files()

    def unsaved(self) -> Mapping[str, str]:
        """See `swarm.mode.StoresResults`."""
        replication = self._holding.replication
        own = self._holding.own
        if replication is None or (replication.core.has_stored_own and not self._unpublished):
            return {}
        what = "your withdrawal" if own and own.is_withdrawal else "your expert"
        return {what: self._disk_error or replication.core.problem or "there was no time left"}

    async def drain(self, deadline_s: float) -> None:
        """Stop training, and let a connected member copy this node's card if none has it."""
        self._training.is_stopping = True
        end_s = trio.current_time() + deadline_s
        if self._training.step == self._context.run.training.steps:
            with trio.move_on_after(deadline_s / 2):  # its expert is about to be ready
                await self._training_ended.wait()
        with suppress(NotReadyError, OSError):  # `unsaved` reports it
            await self._publish()
        await self._holding.drain(end_s - trio.current_time())

    # --- status ---

    def progress(self) -> Progress:
        training = self._training
        replication = self._holding.replication
        own = self._holding.own
        trains = self._context.options.train and not self._local.problem
        warnings: tuple[str, ...] = ()
        if replication and own and not replication.catalog.copies:
            warnings = (_NO_COPY.format(what="withdrawal" if own.is_withdrawal else "expert"),)
        if trains and own and own.is_withdrawal:
            warnings += (_WITHDRAWN,)
        unsaved = self._disk_error and _UNSAVED.format(error=self._disk_error)
        finished = self._trained is not None and not self._unpublished
        local = self._local.progress(training.divergence, finished=finished)
        return replace(
            local,
            in_run=replication is not None,
            role="trains" if trains else "stores experts",
            step=training.step,
            peers=1 + (len(replication.catalog.members) if replication else 0),
            resting=not trains or training.step is None,
            problems=tuple(filter(None, (*local.problems, unsaved, self._holding.problem))),
            diverged=self._diverged or local.diverged,
            warnings=(*local.warnings, *warnings),
        )

    def detail(self) -> RoutedSection:
        defaults: RoutedSection = {"own_data": []}
        return {**defaults, **self._local.detail(), **self._holding.detail()}

    def parts(self) -> Sequence[Part]:
        return self._training.parts()

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write the experts that this node holds."""
        context = self._context
        if (replication := self._holding.replication) is None:
            raise ExportRefusedError("this node has not loaded the run's experts yet")
        authors = {card.author for card in replication.catalog.listing.cards}
        stored = StoredExperts(context.run, context.folder, authors.intersection, self._form)
        return await trio.to_thread.run_sync(
            lambda: export_experts(path, stored, options, device=context.options.device)
        )

"""The `routed` mode: publishes what `Training` yields through `Replication`, and reports both."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.routed.card import Card, by_name, expert_name
from murmura.swarm.calls.endpoints import Endpoint
from murmura.swarm.data.errors import DataError
from murmura.swarm.hosting.errors import DeviceError
from murmura.swarm.mode import ExportRefusedError, NotReadyError, Progress, RunContext
from murmura.swarm.resources import Resources
from murmura.swarm.routed.info import MODE
from murmura.swarm.routed.payload import PayloadFormat
from murmura.swarm.routed.replication import SERVICE, Replication
from murmura.swarm.routed.training import DivergedError, Trained, Training
from murmura.swarm.state.manifest import MANIFEST_BYTES_MAX
from murmura.swarm.state.part import Part
from murmura.swarm.whole_model.out_of_memory import memory_problem

log = logging.getLogger(__name__)

_LISTING: Final = Limits(header_bytes_max=256 << 10, body_bytes_max=0, tensors_max=0)
"""A card takes up to 290 bytes."""
_CONFIRM_S: Final = 10.0
_LEAVE_S: Final = 2.0
_NO_COPY: Final = (
    "no connected member has your {what} yet: it is sent while this node and another are online"
)


class RoutedMode:
    name = MODE
    batch_max = 1
    limits = replace(_LISTING, body_bytes_max=MANIFEST_BYTES_MAX, tensors_max=1)

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._training = Training(context)
        self._replication: Replication | None = None
        self._trained: Trained | None = None
        self._is_finished = False
        self._problem = ""
        """Why this node publishes no expert. It still replicates those of others."""
        self._diverged = False

    def wire(self) -> Mapping[str, Endpoint]:
        if self._replication is None:
            return {}
        return {SERVICE: Endpoint(self._replication.answer, self._limits_for)}

    @staticmethod
    def _limits_for(peer: PeerID) -> Limits:
        return _LISTING

    async def run(
        self, resources: Resources, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        context, self._problem, self._diverged = self._context, "", False
        try:
            form = await resources.compute.run_own(PayloadFormat, context.run)
        except DataError as error:
            self._stop(str(error))
            task_status.started()
            await trio.sleep_forever()
        async with trio.open_nursery() as nursery:
            replication = Replication(context, resources, form)
            await nursery.start(replication.run)
            self._replication = replication
            try:
                context.lifecycle.has_state(self.name, "shares the run's experts")
                task_status.started()
                if context.options.train:
                    await self._train(resources, form)
                await trio.sleep_forever()
            finally:
                self._replication = None

    async def _train(self, resources: Resources, form: PayloadFormat) -> None:
        try:
            trained = await self._training.run(resources, form)
            await resources.codec.run_own(form.check_untrusted, trained.data)
        except (DataError, DeviceError) as error:
            self._stop(str(error))
        except (DivergedError, RemoteProtocolError) as error:
            self._diverged = True
            self._stop(f"{error}; the run needs a lower learning rate")
        except Exception as error:
            if (problem := memory_problem(error, "training")) is None:
                raise
            self._stop(problem)
        else:
            self._trained = trained
            if not (self._own and self._own.is_withdrawal):
                await self._sign(trained)
            self._is_finished = True

    def _stop(self, problem: str) -> None:
        self._problem = problem
        log.error("not training: %s", problem)

    # --- publishing ---

    async def set_published(self, *, published: bool) -> int:
        """See `swarm.mode.Publishing`."""
        if (replication := self._replication) is None:
            raise NotReadyError("this node has not loaded the run's experts yet")
        if published and self._trained is None:
            raise NotReadyError("this node has not finished training an expert")
        await self._sign(self._trained if published else None)
        await replication.wait_for(lambda found: found.copies == len(found.members), _CONFIRM_S)
        return replication.catalog.copies

    async def _sign(self, trained: Trained | None) -> None:
        """Publish an expert, or with None a withdrawal, unless that is current. Raises OSError."""
        context, replication = self._context, self._replication
        assert replication is not None
        card = Card(author=context.me, version=0, name=expert_name(context.name, context.me))
        if trained is not None:
            card = replace(
                card, sha256=trained.sha256, steps=trained.steps, prompts=trained.prompts
            )
        if self._own is None or replace(self._own, version=0, signature=b"") != card:
            card = replace(card, version=replication.catalog.next_version(context.unix_s()))
            signed = card.signed(context.run.run_id, context.signer)
            await replication.add(signed, trained.data if trained else b"")

    @property
    def _own(self) -> Card | None:
        return self._replication.catalog.own if self._replication else None

    async def drain(self, deadline_s: float) -> None:
        """Stop training, and let a connected member copy this node's card if none has it."""
        self._training.is_stopping = True
        if (replication := self._replication) is not None:
            await replication.wait_for(
                lambda found: not (found.own and found.members) or found.copies > 0,
                deadline_s - _LEAVE_S,
            )
            with trio.move_on_after(_LEAVE_S):
                await replication.leave()

    # --- status ---

    def progress(self) -> Progress:
        training, replication, own = self._training, self._replication, self._own
        trains = self._context.options.train and not self._problem
        warnings: tuple[str, ...] = ()
        if replication and own and not replication.catalog.copies:
            warnings = (_NO_COPY.format(what="withdrawal" if own.is_withdrawal else "expert"),)
        return Progress(
            in_run=replication is not None,
            role="trains" if trains else "stores experts",
            step=training.step,
            steps=self._context.run.training.steps,
            finished=self._is_finished,
            loss=training.pace.loss,
            held_out_loss=training.validation_loss,
            samples_per_second=training.pace.samples_per_second,
            peers=1 + (len(replication.catalog.members) if replication else 0),
            resting=not trains or training.step is None,
            problems=tuple(
                filter(None, (self._problem, replication.problem if replication else ""))
            ),
            diverged=self._diverged,
            warnings=warnings,
        )

    def detail(self) -> dict[str, Any]:
        detail: dict[str, Any] = {"own_data": self._training.data_report}
        if self._replication is None:
            return detail
        catalog, own = self._replication.catalog, self._own
        experts = by_name(catalog.listing.cards)
        name = next((name for name, card in experts.items() if card == own), "withdrawn")
        return detail | {
            "own_expert": name if own else None,
            "copies": catalog.copies,
            "experts": len(experts),
        }

    def parts(self) -> Sequence[Part]:
        return self._training.parts()

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        raise ExportRefusedError("`murmura export PATH` reads experts from the state directory")

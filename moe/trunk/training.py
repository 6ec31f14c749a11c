"""Trains a node's trunk (attention, routers, embedding, head), which a gossip peer averages.

The trunk has a thread of its own, because it waits for experts, including local ones.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, Protocol

import trio

from murmura.moe.calls.errors import BridgeClosedError, TooFewExpertsError
from murmura.moe.calls.members import LOOK_S
from murmura.moe.planning.info import MODE, TRUNK
from murmura.moe.trunk.layer import LayerStats
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.answers import Answers
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run.judging import background_of
from murmura.protocols.status.moe import MoeSection
from murmura.swarm.gossip.models import Models
from murmura.swarm.gossip.peer import GossipHooks, GossipPeer
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.sequences import RunText
from murmura.swarm.mode import Progress, RunContext
from murmura.swarm.runtime.hosting.compute import ComputeThread, torch_threads
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.initial import InitialState, StartMisfitError
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.runtime.state.snapshot import expected_specs
from murmura.swarm.training.answers.final import whole_run_seconds
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.model import TrainedBatch
from murmura.swarm.training.learner.task import Evaluation
from murmura.swarm.whole_model.local_training import LocalTraining
from murmura.swarm.whole_model.own_model import OwnModel
from murmura.swarm.whole_model.own_note import OwnNote

log = logging.getLogger(__name__)

_START_HINT: Final = "keep [model], [optimizer], moe.router and moe.scores of the source run"


class Trainer(Protocol):
    """Connects one kind of trunk to its experts."""

    layers: Sequence[LayerStats]
    steps_failed: int
    """Times that a step found too few experts; each was tried again."""

    @property
    def waiting_for(self) -> str:
        """Why a step cannot continue, if a host has said so."""

    def build_learner(self, text: RunText | None, *, salt: bytes, device: str) -> Learner:
        """On the trunk's thread. Raises DataError."""
        ...

    def leave(self) -> None:
        """Stop waiting for missing experts."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TrunkSetup:
    """What the mode provides each time that it starts."""

    resources: Resources
    trainer: Trainer
    device: str
    initial: InitialState | None
    founds: bool
    wait_for_experts: Callable[[], Awaitable[None]]
    started: Callable[[], None]
    look: Callable[[], None]
    failed: Callable[[Exception], Awaitable[bool]]


class TrunkTraining:
    """The trunk outlasts a restart of the mode.

    Args:
      lacks_experts: whether the model now routes around experts that have no host.
    """

    def __init__(
        self, context: RunContext, lacks_experts: Callable[[], bool] = lambda: False
    ) -> None:
        self._context = context
        self._lacks_experts = lacks_experts
        self._is_loss_partial = False
        """The last validation loss is that of a model without some of its experts."""
        self._run = context.run
        self._averaging = context.run.settings(MoeSpec).averaging()
        self._own = OwnModel.of(context, TRUNK)
        self.local = LocalTraining(context, self._final_model)
        self.gossip: GossipPeer | None = None
        self.models: Models | None = None
        self.left = trio.Event()
        self._final_trainers = 0
        """How many trainers there were at this node's last step, itself included."""
        self._loaded_step = 0

    async def run(self, setup: TrunkSetup) -> None:
        """Train once there are experts. Returns if `[start]` does not fit."""
        options = self._context.options
        prepare = torch_threads(options.threads)
        async with ComputeThread("trunk", prepare=prepare, nice=options.nice) as thread:
            setup.resources.more.append(thread)
            thread.at_close.append(self.local.end_workers)
            try:
                self.gossip = await self._open(setup, thread)
            except StartMisfitError as error:
                self.local.stop(f"start: {error}; {_START_HINT}")
                return
            history = self._context.checkpoints.best.history
            self.gossip.divergence.resume(background_of(self._run, history))
            self.local.score.wanted &= self.local.has_data
            try:
                async with trio.open_nursery() as nursery:
                    await nursery.start(self.gossip.run)
                    setup.started()
                    nursery.start_soon(self.local.score.run, self._score_answers)
                    nursery.start_soon(self._evaluate_once_whole, self.gossip)
                    await thread.interrupted.wait()  # that step will never end
                    self.left.set()
            except* BridgeClosedError:
                log.debug("batch abandoned: training is shutting down")

    async def _open(self, setup: TrunkSetup, thread: ComputeThread) -> GossipPeer:
        """Raises StartMisfitError."""
        is_first = self.models is None
        learner = await thread.run_own(self._new_learner, setup, await self._open_text())
        joins = False
        if is_first and not await self._own.resume(learner, thread):
            joins = await self._begin_from_start(learner, thread, setup.initial)
        await setup.wait_for_experts()
        has_subjects = self._context.run.data.is_streamed
        self.models = await thread.run_own(
            lambda: Models(learner, self._averaging, same_data=True, has_subjects=has_subjects)
        )
        self.local.learner = learner
        self._loaded_step = learner.trained
        return GossipPeer(
            self._context,
            Resources(setup.resources.caller, thread, setup.resources.codec),
            self.models,
            epoch=self._own.new_epoch(),
            founds=setup.founds and is_first,
            joins=joins,
            has_data=self.local.has_data,
            averages=self._own.averages,
            confirmed=self._own.loaded.confirmed,
            hooks=GossipHooks(
                trained=self._trained,
                evaluated=self._evaluated,
                averaged=lambda averaging: None,
                rolled_back=lambda: log.warning(
                    "the trunk has diverged: rolled back to the last finite state"
                ),
                stepped=functools.partial(self._stepped, thread),
                own_part=lambda: self.parts()[0],
                look=setup.look,
                left=self.left.set,
                failed=setup.failed,
            ),
        )

    async def _open_text(self) -> RunText | None:
        """Without the data, wait for the end of the run, to fetch its model."""
        try:
            return (await self.local.open_task()).text
        except DataError as error:
            self.local.stop(str(error))
            await self._context.ended()
            return None

    def _new_learner(self, setup: TrunkSetup, text: RunText | None) -> Learner:
        """Build the learner, with the previous one's trunk after a restart. On the trunk's thread."""
        salt = bytes(self._context.me)
        learner = setup.trainer.build_learner(text, salt=salt, device=setup.device)
        if (before := self.local.learner) is not None:
            learner.load(before.hosted.snapshot(), trained=before.trained)
        return learner

    async def _begin_from_start(
        self, learner: Learner, thread: ComputeThread, initial: InitialState | None
    ) -> bool:
        """Load the trunk of the `[start]` checkpoint, if there is one. Raises StartMisfitError."""
        if initial is None:
            return False
        _, own = await thread.run_own(learner.state)
        tensors = await initial.tensors(expected_specs(own), part=TRUNK)
        self._context.lifecycle.has_state(MODE, "hosting experts")
        await thread.run_own(functools.partial(learner.load, tensors, trained=self._run.first_step))
        return True

    async def drain(self) -> None:
        if self.gossip is not None:
            self.gossip.drain()
            await self.left.wait()

    # --- results ---

    async def _stepped(self, thread: ComputeThread) -> None:
        assert self.models is not None
        await self._own.offer(
            self.models.learner,
            self.averages,
            thread,
            confirmed=self._confirmed,
            any_version=bool(self._averaging.recipe),
        )
        if self.models.learner.trained >= self._run.training.steps:
            self._final_trainers = self._present_trainers()

    def _trained(self, trained: TrainedBatch, evaluation: Evaluation | None) -> None:
        self.local.trained(trained)
        if evaluation is not None:
            self._evaluated(evaluation)

    def _evaluated(self, evaluation: Evaluation) -> None:
        self.local.evaluated(evaluation, self.step)
        self._is_loss_partial = self._lacks_experts()

    @property
    def _is_loss_outdated(self) -> bool:
        return self.finished and self._is_loss_partial and not self._lacks_experts()

    async def _evaluate_once_whole(self, gossip: GossipPeer) -> None:
        """Experts that return after the last step are in the export, so they belong in its loss."""
        while True:
            await trio.sleep(LOOK_S)
            if self._is_loss_outdated:
                with suppress(TooFewExpertsError):
                    await gossip.evaluate()
                self._is_loss_partial = self._lacks_experts()

    def _final_model(self) -> str | None:
        if self.gossip is None or not self.gossip.finished:
            return None
        team = self.gossip.core.team
        return team.agreement.root.hex() if team else f"after {self.averages} averages"

    async def _score_answers(self) -> Answers | None:
        if self.gossip is None or self.models is None:
            return None
        steps = self._run.training.steps - self._loaded_step
        training_s = whole_run_seconds(self._run, self.models.training_seconds, steps)
        answers: Answers | None = await self.gossip.on_model(
            self.local.score_answers, self.models.learner.flat, training_s
        )
        return answers

    def parts(self) -> Sequence[Part]:
        note = OwnNote(averages=self.averages, confirmed=self._confirmed)
        return [self._own.part(self.models.learner, note)] if self.models else []

    # --- status ---

    @property
    def step(self) -> int | None:
        return self.local.learner.trained if self.local.learner is not None else None

    @property
    def finished(self) -> bool:
        return self.gossip is not None and self.gossip.finished

    @property
    def averages(self) -> int:
        return self.gossip.core.status.averages if self.gossip is not None else 0

    @property
    def trainers(self) -> int:
        """The nodes whose trunks belong in an export; 0 if this node does not train."""
        return max(self._final_trainers, self._present_trainers())

    def _present_trainers(self) -> int:
        if self.gossip is None:
            return 0
        neighbours = self.gossip.core.neighbourhood.current.values()
        return 1 + sum(bool(n.models or n.sent or n.finished) for n in neighbours)

    @property
    def _confirmed(self) -> bool:
        return self.gossip is not None and self.gossip.confirmed

    async def stored_step(self) -> int:
        stored = await self._context.checkpoints.scan()
        return max((c.manifest.version for c in stored if c.manifest.part == TRUNK), default=0)

    def refuses(self, peer: PeerID) -> bool:
        """Tell whether a peer's last trunk was found faulty."""
        return self.models is not None and peer in self.models.screen.refused

    def averaging_detail(self) -> MoeSection:
        return {
            "averages": self.averages,
            "samples_trained": self.local.recent.samples_trained,
            "suspects": self.models.screen.suspects() if self.models else [],
        }

    def progress(self) -> Progress:
        gossip = self.gossip
        finished = self.finished and not self._is_loss_outdated
        local = self.local.progress(gossip.divergence if gossip else None, finished=finished)
        warnings = (*local.warnings, *(gossip.warnings if gossip else ()))
        return dataclasses.replace(
            local,
            step=self.step,
            samples_trained=self.local.recent.samples_trained,
            warnings=warnings,
        )

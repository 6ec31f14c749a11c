"""The base of the modes `gossip` and `collective`, in which every peer has a whole model.

It finds members, claims a partition of the data, runs the peer and leaves. The data, the model and
their results are in its `LocalTraining`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar, Final, Generic, Protocol, TypeVar

import trio
from torch import Tensor

from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.answers import Answers
from murmura.protocols.run.judging import background_of
from murmura.protocols.status.mode import WholeModelSection
from murmura.protocols.wire.ports import DirectoryRecord
from murmura.swarm.mode import ExportRefusedError, Progress, RunContext
from murmura.swarm.mode_info import ExportOptions
from murmura.swarm.results.export.stored_model import StoredModel
from murmura.swarm.results.export.writing import write_export
from murmura.swarm.runtime.calls.endpoints import HEADER_BYTES, Endpoint
from murmura.swarm.runtime.hosting.speedups import Speedups
from murmura.swarm.runtime.hosting.spool import SpooledTensors
from murmura.swarm.runtime.presence import Presence
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.initial import InitialState
from murmura.swarm.runtime.state.manifest import MANIFEST_BYTES_MAX
from murmura.swarm.runtime.state.snapshot import expected_specs
from murmura.swarm.training.answers.final import whole_run_seconds
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.model import LocalModel
from murmura.swarm.training.learner.share import DataShare, claim_of, is_loading
from murmura.swarm.training.learner.task import (
    Batches,
    Evaluation,
    Task,
    task_without_data,
)
from murmura.swarm.whole_model.local_training import LocalTraining
from murmura.swarm.whole_model.out_of_memory import LEAVE_S
from murmura.swarm.whole_model.peer import RunBatch, WholeModelPeer
from murmura.swarm.whole_model.setup import initial_state

log = logging.getLogger(__name__)

_FIRST_LOOK_S: Final = 3.0
"""The wait for other members' claims before a partition is claimed."""
_LOOK_S: Final = 1.0
_REGROUP_S: Final = 90.0
_LIST_BYTES: Final = 4 << 20
"""Limits a list of a checkpoint's tensors: about 100 bytes each, and three per parameter."""


class HasLearner(Protocol):
    """A local model with the state that its mode adds."""

    training_seconds: float

    @property
    def learner(self) -> LocalModel: ...


ModelT = TypeVar("ModelT", bound=HasLearner)
PeerT = TypeVar("PeerT", bound=WholeModelPeer[Any, Any])


class WholeModelMode(Generic[ModelT, PeerT]):
    """One run on this node."""

    name: str
    batch_max = 1
    TENSORS_MAX: ClassVar[int] = 1
    """The most tensors in a response."""
    FORGET_S: ClassVar[float] = 0.0
    """A member is forgotten when the DHT has not listed it for this long."""
    _run_batch: RunBatch | None = None
    """Runs a training step, if the compute thread does not."""

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._run = context.run
        self._presence = Presence(
            context.host, context.directory, context.run.phase_id, self.name, records=self._records
        )
        self._peer: PeerT | None = None
        self._model: ModelT | None = None
        """It outlasts a restart of the peer."""
        self._kept = False
        """Whether the model has state beyond the initial one."""
        self._phase = context.run.amendment.number if context.run.amendment else 0
        self._stored_phase = 0
        """The amendment numbers of the run, and of the local model that was loaded."""
        self._share: DataShare | None = None
        self._claims: dict[PeerID, int] = {}
        """Partitions of the data that members train on."""
        self._loading: set[PeerID] = set()
        """Members that have claimed a partition and do not train yet."""
        self._named_s: dict[PeerID, float] = {}
        """When the DHT last listed each member."""
        self._looked = trio.Event()
        self._left = trio.Event()
        self._local = LocalTraining(context, self._final_model)
        self._loaded_step = 0
        self._initial: InitialState | None = None
        """The checkpoint of a run with `[start]`."""

    # --- what a mode adds ---

    @property
    def _seed(self) -> int:
        """The seed of this peer's initial weights."""
        return self._run.seed

    async def _open_model(self, learner: Learner, resources: Resources) -> ModelT:
        """Wrap a new learner, and load its stored state. Raises StartMisfitError."""
        raise NotImplementedError

    def _release_model(self) -> None:
        self._model = None
        self._local.release()

    def _open_peer(self, resources: Resources, model: ModelT, *, founds: bool) -> PeerT:
        raise NotImplementedError

    @property
    def _step(self) -> int | None:
        """The model's step; None before it is loaded."""
        raise NotImplementedError

    def _waiting_for(self) -> str | None:
        raise NotImplementedError

    def _result(self, model: ModelT) -> tuple[str, Tensor]:
        """Return a name for a finished peer's model, and its parameters (n,)."""
        return "", model.learner.flat

    def _build_learner(
        self, task: Task, batches: Batches, wanted: str, spare_bytes: int | None, speedups: Speedups
    ) -> Learner:
        """On the compute thread. Raises DeviceError."""
        return self._local.build_learner(
            task, batches, wanted, seed=self._seed, spare_bytes=spare_bytes, speedups=speedups
        )

    async def _new_learner(self, task: Task, batches: Batches, resources: Resources) -> Learner:
        compute = resources.compute
        where: tuple[str, int | None] = compute.device, compute.spare_bytes
        if self._run.security.verify:  # devices and microbatch sizes differ in rounding
            log.warning("a verified run trains on the CPU only, so that others can recompute it")
            where = "cpu", None
        learner: Learner = await compute.run_own(
            self._build_learner, task, batches, *where, compute.speedups
        )
        return learner

    async def _load_model(self, task: Task, batches: Batches, resources: Resources) -> None:
        learner = await self._new_learner(task, batches, resources)
        self._model = await self._open_model(learner, resources)
        self._local.learner = learner

    # --- running ---

    @property
    def limits(self) -> Limits:
        """Responses are statuses, manifests, chunks and, with `[start]`, lists of tensors."""
        return Limits(
            header_bytes_max=HEADER_BYTES if self._run.start is None else _LIST_BYTES,
            body_bytes_max=MANIFEST_BYTES_MAX,
            tensors_max=self.TENSORS_MAX,
        )

    def wire(self) -> Mapping[str, Endpoint]:
        if self._peer is None:
            return {}
        wire = self._peer.wire()
        return self._initial.beside(wire) if self._initial is not None else wire

    async def run(
        self, resources: Resources, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        founds = await self._context.founding()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._presence.run)
            nursery.start_soon(self._leave_if_interrupted, resources)
            if not await self._prepare(resources, founds=founds):
                task_status.started()
                task_status = trio.TASK_STATUS_IGNORED
                await self._prepare_without_data(resources)
            await self._regroup()
            assert self._model is not None
            self._peer = self._open_peer(resources, self._model, founds=founds and not self._kept)
            history = self._context.checkpoints.best.history
            self._peer.divergence.resume(background_of(self._run, history))
            self._kept = True
            try:
                await nursery.start(self._peer.run)
                self._context.lifecycle.has_state(self.name, "has loaded the model")
                self._claim()
                self._tell_contacts()
                self._local.score.wanted &= self._local.has_data
                if learner := self._local.learner:
                    learner.defers_last_sample = self._local.score.wanted
                nursery.start_soon(self._local.score.run, self._score_answers)
                task_status.started()
                while not (self._step or self._context.has_begun()):  # members may still gather
                    self._presence.look_now()
                    await trio.sleep(_LOOK_S)
                await trio.sleep_forever()
            finally:
                self._peer = None

    async def _regroup(self) -> None:
        """After an amendment, wait for members with their own data: the first one back would skew the model."""
        run = self._run
        context = self._context
        is_due = self._step == run.first_step
        if run.continues:
            is_first_start = self._stored_phase != self._phase or not run.shares_steps
            is_due = is_first_start and self._step != run.training.steps
        if run.amendment is None or not run.has_own_data or not is_due:
            return
        with trio.move_on_after(_REGROUP_S):
            while (missing := context.members_known - len(self._claims)) > 0:
                context.lifecycle.needs_state(
                    self.name, f"waiting for members to restart: {missing}"
                )
                self._presence.look_now()
                await trio.sleep(_LOOK_S)

    async def _prepare(self, resources: Resources, *, founds: bool) -> bool:
        """Read the data, claim a partition of it, and open the model. False on failure."""
        resources.compute.at_close.append(self._local.end_workers)
        if self._model is not None:
            return True
        self._context.lifecycle.needs_state(self.name, "reading the data")
        try:
            task = await self._local.open_task()
            share = self._share = DataShare(self._context.me, self._presence, task)
            if not founds:
                with trio.move_on_after(_FIRST_LOOK_S):
                    await self._looked.wait()
            self._claim()
            self._context.lifecycle.needs_state(self.name, "loading the model")
            await self._load_model(task, share.batches(), resources)
            self._loaded_step = self._step or 0
            if self._run.validates and self._step == self._run.first_step:
                self._context.lifecycle.needs_state(self.name, "evaluating the initial model")
                self._evaluated(await resources.compute.run_own(self._local.evaluate, self._step))
        except Exception as error:
            if await self._stop_if_out_of_memory(error, "loading the model"):
                self._release_model()
            elif not self._local.stop_if_unfit(error):
                raise
            return False
        return True

    async def _prepare_without_data(self, resources: Resources) -> None:
        """Open the model once the run is over. Never returns if the node has another problem."""
        if self._local.has_data or not self._run.data.is_text:
            await trio.sleep_forever()
        await self._context.ended()
        self._context.lifecycle.needs_state(self.name, "fetching the final model")
        try:
            task = await trio.to_thread.run_sync(task_without_data, self._run)
            self._context.lifecycle.needs_state(self.name, "loading the model")
            await self._load_model(task, task.batches(0, salt=b""), resources)
        except Exception as error:
            if not self._local.stop_if_unfit(error):
                raise
            await trio.sleep_forever()

    async def _stop_if_out_of_memory(self, error: Exception, activity: str = "training") -> bool:
        """Leave the run and show why, because a restart would fail again. False for other errors."""
        if not self._local.stop_if_out_of_memory(error, activity):
            return False
        await self.drain(LEAVE_S)
        return True

    async def _begin_from_start(
        self,
        resources: Resources,
        state: Callable[[], tuple[int, Mapping[str, Tensor]]],
        load: Callable[[Mapping[str, Tensor], int], None],
        *,
        wanted: bool,
    ) -> None:
        """Serve the `[start]` checkpoint, and load it if `wanted`. Raises StartMisfitError.

        `state` returns the model's own tensors, and `load` takes new ones with their step. Both run
        on the compute thread.
        """
        self._initial = initial_state(self._context, resources, lambda: self._claims, parts=1)
        if self._initial is None or not wanted:
            return
        _, own = await resources.compute.run_own(state)
        tensors = await self._initial.tensors(expected_specs(own))
        await resources.compute.run_own(
            load, SpooledTensors({**own, **tensors}), self._run.first_step
        )

    # --- members and partitions ---

    def _records(self, records: Sequence[DirectoryRecord]) -> None:
        now_s = trio.current_time()
        for record in records:
            if (claim := claim_of(record)) is not None:
                self._claims[record.peer] = claim
                self._named_s[record.peer] = now_s
                (self._loading.add if is_loading(record) else self._loading.discard)(record.peer)
        for peer in [p for p, named_s in self._named_s.items() if now_s > named_s + self.FORGET_S]:
            del self._claims[peer], self._named_s[peer]
        self._loading.intersection_update(self._claims)
        self._looked.set()
        self._claim()
        self._tell_contacts()

    def _tell_contacts(self) -> None:
        if self._peer is not None:
            self._peer.contacts_found(self._contacts())

    def _contacts(self) -> tuple[PeerID, ...]:
        return tuple(self._claims)

    def _claim(self) -> None:
        if self._share is not None and not self._left.is_set():
            self._share.claim(self._claims, self._local.learner, loading=self._peer is None)

    # --- leaving ---

    async def _leave_if_interrupted(self, resources: Resources) -> None:
        """Do not wait for the end of a step that the shutdown has interrupted."""
        await resources.compute.interrupted.wait()
        self._left.set()

    async def drain(self, deadline_s: float) -> None:
        """Notify the members, finish what is in flight, and withdraw."""
        if self._peer is not None:
            self._peer.drain()
            with trio.move_on_after(max(1.0, deadline_s - 2.0)):
                await self._left.wait()
        self._left.set()
        with trio.move_on_after(2.0):
            await self._presence.withdraw()

    def loaded_model(self) -> Learner | None:
        return self._local.reusable

    # --- status ---

    def _evaluated(self, evaluation: Evaluation) -> None:
        self._local.evaluated(evaluation, self._step)

    def _final_model(self) -> str | None:
        if self._model is None or self._peer is None or not self._peer.finished:
            return None
        return self._result(self._model)[0]

    async def _score_answers(self) -> Answers | None:
        await self._context.before_score()
        peer = self._peer
        model = self._model
        if peer is None or model is None:
            return None
        learner, evaluation = self._local.learner, self._local.evaluation
        if learner and evaluation and evaluation.sample is None:
            self._evaluated(await peer.on_model(learner.with_samples, evaluation))
        steps = self._run.training.steps - self._loaded_step
        training_s = whole_run_seconds(self._run, model.training_seconds, steps)
        answers: Answers | None = await peer.on_model(
            self._local.score_answers, self._result(model)[1], training_s
        )
        return answers

    def progress(self) -> Progress:
        peer = self._peer
        local = self._local.progress(
            peer.divergence if peer else None, finished=peer is not None and peer.finished
        )
        problems = local.problems
        if self._initial is not None and self._initial.problem:
            problems += (f"the run's initial checkpoint: {self._initial.problem}",)
        return replace(
            local,
            in_run=peer is not None and self._local.has_data,
            role="trains" if peer is not None and not self._local.problem else "",
            step=self._step,
            peers=len(self._claims) + 1,
            waiting_for=local.waiting_for or self._waiting_for(),
            problems=problems,
        )

    def detail(self) -> WholeModelSection:
        evaluation = self._local.evaluation
        return {
            **self._local.detail(),
            "accuracy": evaluation.accuracy if evaluation else None,
            "partition": self._share.partition if self._share is not None else None,
            "training_seconds": round(self._model.training_seconds, 4) if self._model else 0.0,
            **self._script_detail(),
        }

    def _script_detail(self) -> WholeModelSection:
        """Return the keys that differ when a script trains the model."""
        return {}

    async def _write_best(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write the model with the lowest validation loss. Raises CheckpointRefusedError."""
        model = await trio.to_thread.run_sync(self._local.best_model)
        if model is None:
            raise ExportRefusedError("no model has been evaluated yet")
        return await self._write(path, model, options)

    async def _write(
        self, path: Path, model: StoredModel, options: Mapping[str, Any]
    ) -> dict[str, Any]:
        form = ExportOptions.of(options)
        return await trio.to_thread.run_sync(write_export, path, self._run, model, form)

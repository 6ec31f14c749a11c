"""Trains this member's expert from start to finish, without any other member."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, cast

import torch
import trio

from murmura.protocols.learning.answers import Answers
from murmura.protocols.learning.divergence import Divergence
from murmura.protocols.learning.validation import Validation
from murmura.protocols.routed.settings import RoutedSpec
from murmura.protocols.run.judging import background_of, loss_limits, result_problem
from murmura.swarm.inputs.data.corpus.split import Corpus, as_corpus, keys_digest
from murmura.swarm.inputs.huggingface.network import CausalLm
from murmura.swarm.inputs.huggingface.text_model import writer_of
from murmura.swarm.mode import RunContext
from murmura.swarm.results.expert_library.expert import Key
from murmura.swarm.results.expert_library.keys import key_of
from murmura.swarm.results.export.stored_model import StoredModel
from murmura.swarm.routed.payload import PayloadFormat
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.checkpoint import CheckpointRefusedError
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.whole_model.local_training import LocalTraining
from murmura.swarm.whole_model.own_model import OwnModel
from murmura.swarm.whole_model.own_note import OwnNote, own_note
from murmura.swarm.whole_model.recovery import may_recover, probe_losses, recover

log = logging.getLogger(__name__)

_PART: Final = "model"
_EXACT: Final = b"tokens:"
"""Starts the `base` of a checkpoint. Those of release 0.2.0 have a `keys_digest` instead."""


class DivergedError(Exception):
    """Training gives no usable expert."""


@dataclass(frozen=True, slots=True)
class Trained:
    data: bytes
    """The expert's file."""
    sha256: str
    steps: int
    prompts: int


class Training:
    """The model is in memory from `run` until `local.release`."""

    def __init__(self, context: RunContext, local: LocalTraining) -> None:
        self._context = context
        self._run = context.run
        self._local = local
        self._own = OwnModel.of(context, _PART)
        self._note = OwnNote()
        self._resumed: Learner | None = None
        """The model while it is trained. Before and after, its state must not be checkpointed."""
        self._unwritten: tuple[Part, ...] = ()
        self.is_stopping = False
        self.divergence = Divergence(halts=True)
        self.step: int | None = None

    def parts(self) -> Sequence[Part]:
        if self._resumed is None:
            return self._unwritten
        return (self._own.part(self._resumed, self._note),)

    async def run(self, resources: Resources, form: PayloadFormat) -> Trained:
        """Resume and finish the training. Raises DataError, DeviceError and DivergedError."""
        run = self._run
        compute = resources.compute
        task = await self._local.open_task()
        corpus = as_corpus(task.text)
        build = partial(
            self._local.build_learner,
            task,
            task.batches(0, salt=b""),
            compute.device,
            seed=run.seed,
            spare_bytes=compute.spare_bytes,
            speedups=compute.speedups,
        )
        learner = self._local.learner = await compute.run_own(build)
        key = await compute.run_own(self._key, learner, corpus)
        baseline = await compute.run_own(probe_losses, learner)
        await self._resume(learner, corpus, resources)
        best = self._context.checkpoints.best
        if may_recover(run, best):
            value_max = run.settings(RoutedSpec).value_max
            await compute.run_own(recover, run, learner, best, baseline, value_max)
        self._resumed = learner
        try:
            await self._train(learner, resources, max(baseline))
            await self._hold_if_unwritten(learner, resources)
        finally:
            self._resumed = None
        return await compute.run_own(self._result, learner, key, form)

    def score(self, trained: Trained, form: PayloadFormat) -> Answers | None:
        """Score the expert as it is published, which may be an earlier step. On the compute thread."""
        learner = self._local.learner
        assert learner is not None
        _, adapters = form.tensors_of(trained.data)
        parameters = learner.layout.fill(torch.empty_like(learner.flat), adapters)
        training_s = self._run.training.steps * self._local.recent.seconds_per_batch
        return self._local.score_answers(parameters, training_s, trained.steps)

    async def _hold_if_unwritten(self, learner: Learner, resources: Resources) -> None:
        """Copy a final state that the disk has refused, so that the node can repeat the write."""
        checkpoints = self._context.checkpoints
        part = self._own.part(learner, self._note)
        written = [each.manifest.order for each in await checkpoints.scan()]
        facts = part.facts(part.version)
        if checkpoints.enabled and (facts.epoch, part.version) not in written:
            state = await resources.compute.run_own(part.snapshot)
            held = Part(_PART, part.version, lambda: state, lambda _: None, facts=lambda _: facts)
            self._unwritten = (held,)

    def _key(self, learner: Learner, corpus: Corpus) -> Key:
        """On the compute thread, while the adapters still change nothing."""
        run = self._run
        module = cast("CausalLm", learner.hosted.module)
        model = writer_of(module.eval(), Path(run.model.folder), chat=run.data.chat)
        try:
            return key_of(model, corpus, teaches_facts=run.teaches_facts)
        finally:
            module.train()

    async def _resume(self, learner: Learner, corpus: Corpus, resources: Resources) -> None:
        """Changed data is trained from the start, so that the expert forgets removed rows."""
        checkpoints = self._context.checkpoints
        self._note = OwnNote(base=await trio.to_thread.run_sync(_base_of, corpus))
        bases = [own_note(each.manifest.note_bytes).base for each in await checkpoints.scan()]
        is_upgrade = not any(base.startswith(_EXACT) for base in bases)
        base = keys_digest(corpus.training) if is_upgrade else self._note.base
        has_resumed = await self._own.resume(learner, resources.compute, base=base)
        self._own.new_epoch()
        if not has_resumed:
            await checkpoints.forget(_PART)
            checkpoints.best.rewind(-1)
            checkpoints.best.set_diverged(None)
            await checkpoints.save_best()
        elif is_upgrade:  # so that the next correction is noticed
            part = self._own.part(learner, self._note)
            await checkpoints.offer(part, resources.compute, last=True)

    async def _train(self, learner: Learner, resources: Resources, initial_loss: float) -> None:
        context = self._context
        training = self._run.training
        compute = resources.compute
        store = context.checkpoints.best
        divergence = self.divergence = Divergence(halts=True)
        divergence.resume(background_of(self._run, store.history))
        divergence.starts_from(initial_loss)
        while True:
            self.step = learner.trained
            is_last = learner.trained >= training.steps
            if divergence.halted:
                # The verdict is stored first, or a restart could publish the checkpoint.
                store.set_diverged(self.step)
                await context.checkpoints.save_best()
                await context.checkpoints.offer(self.parts()[0], compute, last=True)
                raise DivergedError(divergence.problem)
            if is_last or (training.evaluate_every and self.step % training.evaluate_every == 0):
                await self._evaluate(self.step, resources)
            await context.checkpoints.offer(self.parts()[0], compute, last=is_last)
            if is_last:
                if problem := result_problem(self._run, store.history, self._local.validation_loss):
                    raise DivergedError(problem)
                return
            if self.is_stopping:
                await trio.sleep_forever()
            batch = await compute.run_own(learner.train_batch)
            self._local.trained(batch)
            if batch.measured_loss is not None:
                context.contributions.accept(learner.trained, {context.me: batch.samples or 0})
            divergence.record(
                finite=batch.finite,
                loss=batch.batch_loss,
                last=learner.trained >= training.steps,
            )

    async def _evaluate(self, step: int, resources: Resources) -> None:
        evaluate = partial(self._local.evaluate, step, writes=step > 0)
        self._local.evaluated(await resources.compute.run_own(evaluate), step)
        self.divergence.limits = loss_limits(self._run, self._context.checkpoints.best.history)

    @torch.no_grad()
    def _result(self, learner: Learner, key: Key, form: PayloadFormat) -> Trained:
        """On the compute thread. Takes an earlier step if that is better, and retained."""
        checkpoints = self._context.checkpoints
        model = StoredModel(learner.trained, learner.layout.views(learner.flat))
        best = checkpoints.best.history.best
        if (
            checkpoints.enabled
            and best
            and best.step < model.step
            and self._is_better(best, learner)
        ):
            try:
                model = self._local.best_model() or model
            except CheckpointRefusedError as error:
                log.warning("publishing the last step instead of the best: %s", error)
        data = form.pack(key, model.parameters)
        return Trained(data, hashlib.sha256(data).hexdigest(), model.step, key.prompts)

    def _is_better(self, best: Validation, learner: Learner) -> bool:
        """Members are also spared an expert that has never improved on the base model."""
        if best.step <= self._run.first_step or not self._run.has_conversations:
            return True
        earlier = self._local.compare_with_best(learner.flat)
        return earlier is not None and earlier.is_better


def _base_of(corpus: Corpus) -> bytes:
    """The validation data counts too, because it selects the step that is published."""
    return _EXACT + corpus.digest(corpus.training) + corpus.digest(corpus.validation)

"""What every node that trains a model of its own has, whatever its mode does with that model."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace

import trio
from torch import Tensor

from murmura.protocols.learning.answers import Answers, Earlier
from murmura.protocols.learning.divergence import HALTED, Divergence
from murmura.protocols.learning.validation import Validation
from murmura.protocols.run.overfitting import rival_of
from murmura.protocols.shown import shown
from murmura.protocols.status.mode import LocalTrainingStatus, SampleRow
from murmura.swarm.inputs.data.corpus.split import as_corpus
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.mode import Progress, RunContext
from murmura.swarm.results.export.stored_model import StoredModel
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.hosting.memory import is_device_full
from murmura.swarm.runtime.hosting.speedups import Speedups
from murmura.swarm.runtime.state.best_files import WHOLE_MODEL, BestPart
from murmura.swarm.runtime.state.initial import StartMisfitError
from murmura.swarm.training.answers.final import FinalScore
from murmura.swarm.training.answers.subject import Subject
from murmura.swarm.training.learner.answering import Examinee
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.model import TrainedBatch
from murmura.swarm.training.learner.passes import FurtherDevices
from murmura.swarm.training.learner.task import Batches, Evaluation, Task, task_of
from murmura.swarm.training.learner.throughput import RecentBatches
from murmura.swarm.training.learner.workers.opening import idle_gpus, open_learner
from murmura.swarm.training.objectives.exam import if_possible
from murmura.swarm.whole_model.out_of_memory import memory_problem
from murmura.swarm.whole_model.own_data import adopt_own_data

log = logging.getLogger(__name__)


class LocalTraining:
    """A node's data and model, their results, and the status fields that report them.

    The mode decides when to train and to evaluate, and which parameters are the result.

    Args:
      final_model: returns a name of the final model, or None while there is none.
    """

    def __init__(
        self, context: RunContext, final_model: Callable[[], str | None] = lambda: None
    ) -> None:
        self._context = context
        self._run = context.run
        self.task: Task | None = None
        self.has_data = True
        """A node without it only fetches the final model, and members do not count on it."""
        self.learner: Learner | None = None
        """The model in use, which the mode sets."""
        self.problem = ""
        """Why this node cannot train."""
        self.recent = RecentBatches(context.run.training.batch)
        self.evaluation: Evaluation | None = None
        self.sample: SampleRow | None = None
        """The latest generated sample, with its step."""
        self.score = FinalScore(context.run, context.folder, final_model, context.checkpoints.store)
        self._taught_sample: SampleRow | None = None
        self._data_report: list[str] = []
        self._advice: tuple[str, ...] = ()

    # --- opening and closing ---

    async def open_task(self) -> Task:
        """Read the run's data. Raises DataError."""
        context = self._context
        self.has_data = False
        task = await trio.to_thread.run_sync(task_of, self._run, await context.open_data())
        self.has_data = True
        if self._run.has_own_data:
            self._data_report = await context.checkpoints.with_room(
                lambda: adopt_own_data(task, context)
            )
        self.task = task
        return task

    def build_learner(
        self,
        task: Task,
        batches: Batches,
        wanted: str,
        *,
        seed: int,
        spare_bytes: int | None,
        speedups: Speedups,
    ) -> Learner:
        """Build the model on the `wanted` devices. On the compute thread. Raises DeviceError."""
        if learner := self._context.take_model():
            learner.reset(self._run, task, batches)
        else:
            learner = open_learner(
                self._run,
                task,
                batches,
                wanted,
                seed=seed,
                spare_bytes=spare_bytes,
                speedups=speedups,
            )
        learner.has_samples = self._context.source.has
        if not self._run.has_lean_experts and (idle := idle_gpus(wanted, learner.hosted.device)):
            self._advice = (f"idle GPUs: {', '.join(idle)}; `--device all` uses them",)
            log.warning("%s", *self._advice)
        return learner

    @property
    def reusable(self) -> Learner | None:
        """The model, if most of it is frozen. Workers on further devices end with their phase."""
        return self.learner if self._run.model.lora and self._workers is None else None

    def end_workers(self) -> None:
        if self._workers is not None:
            self._workers.close()

    def release(self) -> None:
        """Free the data, the model and its devices. The results remain."""
        self.end_workers()
        self.task = None
        self.learner = None
        self._advice = ()

    # --- failures ---

    def stop(self, problem: str) -> None:
        """Report why this node does not train."""
        self.problem = problem
        log.error("not training: %s", problem)

    def stop_if_unfit(self, error: Exception) -> bool:
        """Report unusable data, devices or starting weights. Return False for other errors."""
        if not isinstance(error, DataError | DeviceError | StartMisfitError):
            return False
        self.stop(f"start: {error}" if isinstance(error, StartMisfitError) else str(error))
        return True

    def stop_if_out_of_memory(self, error: Exception, activity: str) -> bool:
        """Report a lack of memory, which an immediate restart would meet again. Return False for other errors."""
        problem = memory_problem(error, activity)
        self.problem = problem or self.problem
        if is_device_full(error):
            self._context.gpu_full()
        return problem is not None

    # --- results ---

    def trained(self, batch: TrainedBatch) -> None:
        self.recent.trained(trio.current_time(), batch.measured_loss, batch.samples)

    def evaluate(self, step: int, *, writes: bool = False) -> Evaluation:
        """Evaluate the model as it is, and retain it if it is the best. On the compute thread."""
        assert self.learner is not None
        evaluation = self.learner.evaluate(writes=writes)
        if self._run.validates:
            self.retain(Validation(step, evaluation.loss), self.learner.flat)
        return evaluation

    def retain(self, validation: Validation, parameters: Tensor) -> None:
        """Record a loss, and copy its parameters (n,) if it is the lowest. On the compute thread."""
        assert self.learner is not None
        self._context.checkpoints.best.retain_vector(
            BestPart(WHOLE_MODEL, validation), parameters, self.learner.layout.views
        )

    def evaluated(self, evaluation: Evaluation, step: int | None) -> None:
        """Show an evaluation and its samples in the status."""
        self.evaluation = evaluation
        if evaluation.sample is None or step is None:
            return
        self.sample = evaluation.sample.status(step)
        taught = evaluation.taught_sample
        self._taught_sample = taught.status(step) if taught else None
        # Logs are often collected elsewhere.
        text = "(private)" if self._run.has_own_data else shown(evaluation.sample.text)
        loss = f" loss={evaluation.loss:.4g}" if evaluation.has_loss else ""
        log.info("sample: step=%s%s text=%s", step, loss, text)

    @property
    def validation_loss(self) -> float | None:
        return self.evaluation.measured_loss if self.evaluation else None

    def forget_results(self) -> None:
        """Clear the losses and samples of a model that has been replaced."""
        self.recent.forget_losses()
        self.evaluation = None
        self.sample = None

    def best_model(self) -> StoredModel | None:
        """Load the model with the lowest validation loss. Blocks. Raises CheckpointRefusedError."""
        store = self._context.checkpoints.best
        if (best := store.history.best) is None:
            return None
        parameters = store.load(BestPart(WHOLE_MODEL, best))
        return StoredModel(best.step, parameters, {"validation_loss": best.loss})

    def score_answers(
        self, parameters: Tensor, training_s: float, step: int | None = None
    ) -> Answers | None:
        """Score final parameters (n,), against any checkpoint with a lower loss. On the compute thread.

        Args:
          step: that of the parameters, if the mode has chosen among its checkpoints already.
        """
        if (examinee := self._examinee(training_s)) is None:
            return None
        model = examinee.with_parameters(parameters)
        answers = examinee.exam.score(model, self._run.training.steps if step is None else step)
        if answers is None or step is not None:
            return answers
        return replace(
            answers, earlier=self._against_best(examinee, examinee.exam.rival, parameters)
        )

    def compare_with_best(self, parameters: Tensor) -> Earlier | None:
        """Like `score_answers`, for the comparison alone."""
        examinee = self._examinee(0.0)
        return self._against_best(examinee, examinee.exam.compare, parameters) if examinee else None

    def _examinee(self, training_s: float) -> Examinee | None:
        if self.learner is None or self.task is None or self.task.text is None:
            return None
        return Examinee(self._run, as_corpus(self.task.text), self.learner, training_s)

    def _against_best(
        self,
        examinee: Examinee,
        compare: Callable[[Subject, int, Subject], Earlier | None],
        parameters: Tensor,
    ) -> Earlier | None:
        store = self._context.checkpoints.best
        best = rival_of(self._run, store.history)
        if best is None or (part := BestPart(WHOLE_MODEL, best)) not in store.parts:
            return None

        def compared() -> Earlier | None:
            assert self.learner is not None
            earlier = examinee.with_parameters(store.load_vector(part, self.learner.whole))
            return compare(earlier, best.step, examinee.with_parameters(parameters))

        return if_possible("the best checkpoint", compared)

    # --- status ---

    def progress(self, divergence: Divergence | None, *, finished: bool) -> Progress:
        """Return the fields that do not depend on other members.

        Args:
          divergence: the verdict on the training losses; None before training starts.
          finished: whether the mode has its final model.
        """
        diverged = (
            divergence.problem if divergence else "",
            self.evaluation.problem if self.evaluation else "",
        )
        problems = ("" if finished and not self.has_data else self.problem, *diverged)
        return Progress(
            steps=self._run.training.steps,
            finished=finished and not self.score.pending,
            loss=self.recent.loss,
            held_out_loss=self.validation_loss,
            answers=self.score.answers,
            samples_per_second=self.recent.samples_per_second,
            waiting_for=HALTED if divergence and divergence.halted else None,
            problems=tuple(dict.fromkeys(filter(None, problems))),
            diverged=any(diverged),
            warnings=(*self._advice, *(self.learner.warnings if self.learner else ())),
        )

    def detail(self) -> LocalTrainingStatus:
        devices = [str(self.learner.flat.device)] if self.learner else []
        devices += self._workers.active if self._workers else ()
        status: LocalTrainingStatus = {
            "device": ",".join(devices) or None,
            "devices": len(devices),
            "worker_restarts": self._workers.restarts if self._workers else 0,
            "sample": self.sample,
            "taught_sample": self._taught_sample if self.sample else None,
            "data_problem": self.problem or None,
        }
        if self._data_report:
            status["own_data"] = self._data_report
        return status

    @property
    def _workers(self) -> FurtherDevices | None:
        return self.learner.workers if self.learner is not None else None

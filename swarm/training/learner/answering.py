"""Score the answers of a whole model that is being trained. Runs on the compute thread."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

from torch import Tensor

from murmura.protocols.learning.evidence import ROWS_MIN
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.corpus.split import Corpus
from murmura.swarm.inputs.huggingface.untuned import Untuned
from murmura.swarm.training.answers import general
from murmura.swarm.training.answers.asking import Replies, reply_together
from murmura.swarm.training.answers.questions import Question
from murmura.swarm.training.answers.subject import Reading, Subject
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.reading import read_together
from murmura.swarm.training.objectives.exam import Exam, if_possible

if TYPE_CHECKING:
    from murmura.swarm.inputs.huggingface.network import CausalLm


class Examinee:
    """Presents a hosted model to the `exam`, with any parameters."""

    def __init__(self, run: RunSpec, corpus: Corpus, learner: Learner, training_s: float) -> None:
        from murmura.swarm.inputs.huggingface.text_model import writer_of

        folder = Path(run.model.folder)
        hosted = self._hosted = learner.whole
        self._acceleration = learner.passes.acceleration
        self._model = writer_of(cast("CausalLm", hosted.module), folder, chat=run.data.chat)
        # Without adapters, a copy of the base model takes the memory that the gradient has left.
        untuned = None
        if general.has_base(run):
            untuned = if_possible("the model before tuning", lambda: Untuned(hosted.module))
        self.exam = Exam(
            run=run,
            corpus=corpus,
            tokenizer=self._model.tokenizer,
            context=self._model.context,
            untuned=self._subject(untuned.model) if untuned else None,
            training_s=training_s,
        )

    def with_parameters(self, parameters: Tensor) -> Subject:
        @contextmanager
        def module() -> Iterator[CausalLm]:
            with self._hosted.using(parameters):
                yield self._model.module

        return self._subject(module)

    def _subject(self, module: Callable[[], AbstractContextManager[CausalLm]]) -> Subject:
        def read(rows: Sequence[list[int]]) -> list[Reading]:
            with self._evaluating(), module() as chosen:
                return read_together(chosen, rows, self._model.processors)

        def ask(questions: Sequence[Question], deadline_s: float) -> Replies:
            with self._evaluating(), module() as chosen:
                return reply_together(replace(self._model, module=chosen), questions, deadline_s)

        return Subject(read, ask, batch_rows=ROWS_MIN)

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        self._hosted.module.eval()
        try:
            with self._acceleration.inference():
                yield
        finally:
            self._hosted.module.train()

"""Score the answers of a whole model that is being trained. Runs on the compute thread."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from torch import Tensor

from murmura.protocols.answers import Answers
from murmura.protocols.run import RunSpec
from murmura.swarm.answers.asking import ask_together
from murmura.swarm.answers.sampled import deadline_after, sampled_answers
from murmura.swarm.data.corpus.split import Corpus
from murmura.swarm.hosting.device import precision
from murmura.swarm.hosting.module import HostedModule

if TYPE_CHECKING:
    from murmura.swarm.huggingface.network import CausalLm


def score_answers(
    run: RunSpec, corpus: Corpus, hosted: HostedModule, parameters: Tensor, training_s: float
) -> Answers | None:
    """Score the final parameters (n,) of a run on conversations, within a share of `training_s`."""
    from murmura.swarm.huggingface.text_model import writer_of

    deadline_s = deadline_after(training_s)
    chat = run.data.chat
    assert chat is not None
    model = writer_of(cast("CausalLm", hosted.module), Path(run.model.folder), chat=chat)
    hosted.module.eval()
    try:
        with hosted.using(parameters), precision(hosted.device):
            return sampled_answers(
                corpus,
                model.tokenizer,
                chat,
                partial(ask_together, model),
                step=run.training.steps,
                deadline_s=deadline_s,
            )
    finally:
        hosted.module.train()

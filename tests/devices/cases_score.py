"""The final score compares a retained checkpoint with a model that is on the device."""

from dataclasses import replace

import pytest
import torch

from murmura.protocols.learning.validation import Validation
from murmura.swarm.runtime.state.best import BestStore
from murmura.swarm.runtime.state.best_files import WHOLE_MODEL, BestPart
from murmura.swarm.training.learner.answering import Examinee
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder, transformers
from tests.devices.card import NAME

PAIRS = [{"prompt": f"{n}?", "chosen": "apples", "rejected": "geese"} for n in range(20)]


@pytest.mark.parametrize(
    ("rows", "options"), [(faq(20), {"teach": "skill"}), (PAIRS, {})], ids=["answers", "pairs"]
)
def test_a_comparison_has_the_validation_losses_of_both_models(card, tmp_path, rows, options):
    model = make_folder(tmp_path / "model", num_hidden_layers=1, initializer_range=0.3)
    transformers.GenerationConfig(repetition_penalty=1.1).save_pretrained(model)
    run = new(write_rows(tmp_path / "rows.jsonl", rows), model, rank=2, **options)
    run = replace(run, training=replace(run.training, evaluation_samples=len(rows)))
    task = open_task(run)
    learner = Learner(run, task, task.batches(0, salt=b""), seed=0, device=NAME)
    store = BestStore(tmp_path, run.run_id)
    part = BestPart(WHOLE_MODEL, Validation(1, learner.evaluate().loss))
    store.retain_vector(part, learner.flat, learner.layout.views)
    learner.replace_parameters(torch.arange(len(learner.flat)).sin())
    examinee = Examinee(run, task.text, learner, training_s=0.0)
    earlier = examinee.with_parameters(store.load_vector(part, learner.hosted))
    loss = examinee.exam.compare(earlier, 1, examinee.with_parameters(learner.flat)).loss
    expected = part.validation.loss, learner.evaluate().loss
    assert (loss.before, loss.after) == pytest.approx(expected, rel=0.02)
    assert loss.before != loss.after

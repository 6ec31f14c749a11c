"""`murmura new --moe`: its model, and a balance loss that is the same however a step is divided."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from murmura.node.commands.create.architecture import llama_of_size
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.mixture import Balance
from murmura.swarm.inputs.huggingface.opening import check_config
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.training.learner.batch import tensors_of
from murmura.swarm.training.objectives.next_token import sequence_losses
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import LETTER, transformers
from testkit.swarm.huggingface.gradients import assert_equal, pipeline_gradients

LETTERS = [{"text": f"{number}. {LETTER}"} for number in range(60)]
SIZE = 120_000


@pytest.fixture(autouse=True)
def _own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("MURMURA_STATE_DIR", str(tmp_path / "state"))


def new_mixture(folder, rows=LETTERS, **options):
    tokenizer = str(write_family("smollm2", folder / "tokenizer"))
    data = write_rows(folder / "data" / "rows.jsonl", rows)
    return new(data, size=SIZE, moe=4, tokenizer=tokenizer, batch=4, **options)


def whole_gradients(run, budget=None):
    module = build_stage(run.model, 1, 0, run.seed)
    module.activation_budget = budget
    dataset = load_dataset(run)
    batches = [dataset.training_batch(0, index) for index in range(run.table.microbatches)]
    loss = torch.cat([sequence_losses(run, module, *tensors_of(b)) for b in batches]).mean()
    loss.backward()
    return loss.item(), {name: weight.grad for name, weight in module.named_parameters()}


def test_the_loss_is_the_librarys_for_each_layer_and_sequence():
    library = transformers.models.qwen3_moe.modeling_qwen3_moe.load_balancing_loss_func
    layers = torch.randn(3, 2, 9, 8, generator=torch.Generator().manual_seed(0))
    lengths = [9, 4]
    counted = torch.arange(9) < torch.tensor(lengths)[:, None]
    expected = [
        0.1 * sum(library((layer[row, :length],), 8, 2) for layer in layers)
        for row, length in enumerate(lengths)
    ]
    assert_equal(Balance(2, 0.1).losses(layers.flatten(1, 2), counted), torch.stack(expected))


@pytest.mark.parametrize(
    ("rows", "options", "microbatches"),
    [
        (LETTERS, {"context": 32}, 2),
        pytest.param(faq(40), {"shards": False}, 4, marks=pytest.mark.slow),
    ],
    ids=["text", "conversations"],
)
def test_three_stages_compute_the_gradient_of_one_process(tmp_path, rows, options, microbatches):
    edit = {"microbatches": microbatches, "balance": 1.0}
    run = new_mixture(tmp_path, rows, stages=3, all_weights=True, edit=edit, **options)
    loss, gradients = whole_gradients(run)
    assert_equal(pipeline_gradients(run), (loss, gradients))
    assert_equal(whole_gradients(run, budget=0), (loss, gradients))

    plain = replace(run.model, mixture=replace(run.model.mixture, balance=0.0))
    plain_loss, plain_gradients = whole_gradients(replace(run, model=plain))
    assert_equal(plain_loss, loss)
    for layer in range(run.model.layers):
        router = f"network.model.layers.{layer}.mlp.gate.weight"
        assert (gradients[router] - plain_gradients[router]).abs().max() > 1e-3


def test_the_run_describes_the_experts_and_muon_trains_each_as_a_matrix(tmp_path):
    run = new_mixture(tmp_path, context=32)
    model = run.model
    assert model.parameters == llama_of_size(SIZE, tokens=model.vocabulary, experts=4).parameters
    assert (model.mixture.experts, model.mixture.active, model.mixture.balance) == (4, 2, 0.01)
    assert model.active_parameters == model.parameters - model.mixture.parameters // 2
    with pytest.raises(DataError, match="differs from the model's config"):
        check_config(replace(model, mixture=replace(model.mixture, active=1)), Path(model.folder))

    hosted = HostedModule(build_stage(model, 1, 0, run.seed), run.optimizer)
    before = hosted.flat.clone()
    hosted.apply(torch.randn(len(before), generator=torch.Generator().manual_seed(0)), rate=1.0)
    step = hosted.layout.views(hosted.flat - before)["network.model.layers.0.mlp.experts.down_proj"]
    assert torch.linalg.matrix_norm(step, 2).tolist() == pytest.approx([1] * 4, abs=0.35)


@pytest.mark.parametrize("experts", [4, 16, 128])
@pytest.mark.parametrize("size", [15e7, 1e9, 3e10])
def test_the_size_includes_all_experts(size, experts):
    model = llama_of_size(int(size), tokens=49_152, experts=experts)
    assert model.parameters == pytest.approx(size, rel=0.05)

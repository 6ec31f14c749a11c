"""Packing a microbatch into one row does not change what a step learns."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run.training import RehearsalSpec
from murmura.protocols.schema import SchemaError
from murmura.swarm.inputs.data.corpus.packed import packed
from murmura.swarm.inputs.data.corpus.samplers import collate
from murmura.swarm.inputs.data.sequences import SEPARATOR
from murmura.swarm.inputs.huggingface.packed_row import _spans_untrusted
from murmura.swarm.inputs.huggingface.packing import PACKED_TYPES
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.pipeline.transfer.boundary import Boundary
from murmura.swarm.pipeline.transfer.shapes import has_length
from murmura.swarm.training.learner.batch import tensors_of
from testkit.swarm.data.corpus.runs import faq, new, pairs, write_rows
from testkit.swarm.huggingface.folders import make_folder
from testkit.swarm.staged_steps import step_of, tuned_stages, with_table

EXPERTS = {"num_experts_per_tok": 2, "router_aux_loss_coef": 1.0}
CONFIGS = {
    "qwen3_moe": {"num_experts": 4, "moe_intermediate_size": 16, **EXPERTS},
    "olmoe": {"num_experts": 4, **EXPERTS},
    "granitemoe": {"num_local_experts": 4, **EXPERTS},
    "mixtral": {"num_local_experts": 4, **EXPERTS},
    "gpt_oss": {"num_local_experts": 4, "sliding_window": 8, **EXPERTS},  # it is padded again
    "gpt2": dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0),
}


def plain_run(folder, kind="llama", rows=faq):
    sizes = {"max_position_embeddings": 128, "initializer_range": 0.1}
    model = make_folder(folder / "model", kind=kind, **sizes, **CONFIGS.get(kind, {}))
    data = write_rows(folder / "rows.jsonl", rows(30))
    goal = {"teach": "skill"} if rows is faq else {}
    run = new(data, model, rank=2, stages=3, batch=6, validation=0.3, **goal)
    run = replace(run, training=replace(run.training, evaluation_samples=4))
    return with_table(run, activations="exact")


def in_threes(run):
    return with_table(run, packed=True, microbatches=2)


def validation_loss(stages):
    first, middle, last = stages
    sampler = load_dataset(last.run)
    count = pipeline_of(last.run).evaluation_microbatches
    batches = (tensors_of(sampler.held_out_batch(index)) for index in range(count))
    return sum(last.evaluate(middle.forward(first.forward(x)), y)[0] for x, y in batches) / count


def assert_same_step(run, budget=None):
    plain, together = tuned_stages(run), tuned_stages(in_threes(run))
    for stage in together:
        stage.module.activation_budget = budget
    (loss, gradient), (expected_loss, expected) = step_of(together), step_of(plain)
    assert loss == pytest.approx(expected_loss, rel=1e-4)
    assert gradient.dist(expected) < 1e-3 * expected.norm()
    assert validation_loss(together) == pytest.approx(validation_loss(plain), rel=1e-4)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return plain_run(tmp_path_factory.mktemp("packed"))


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["qwen3_moe", "gpt_oss", *sorted(PACKED_TYPES - {"qwen3_moe"})])
def test_a_step_and_its_validation_equal_those_of_single_rows(tmp_path, kind):
    assert_same_step(plain_run(tmp_path, kind))


def test_packed_pairs_give_the_same_step(tmp_path):
    assert_same_step(plain_run(tmp_path, rows=pairs))


def test_recomputed_layers_give_the_same_step(run):
    assert_same_step(run, budget=0)


@pytest.mark.parametrize("codec", ["bfloat16", "int8", "int4"])
def test_every_codec_keeps_the_separators(run, codec):
    run = with_table(in_threes(run), activations=codec)
    x, _ = tensors_of(load_dataset(run).training_batch(0, 0))
    received = Boundary(run, None).as_received(tuned_stages(run)[0].forward(x))
    assert torch.equal(~received.any(dim=2), x == SEPARATOR)
    assert (x == SEPARATOR).sum() == 3


def test_joined_calls_keep_their_own_layouts_even_if_one_is_garbled(run):
    first, middle, last = tuned_stages(in_threes(run))
    tokens, targets = tensors_of(load_dataset(first.run).training_batch(0, 0))
    x = first.forward(tokens)
    rows = torch.cat((x, x + 1, 0 * x))
    torch.testing.assert_close(
        middle.forward(rows), torch.cat([*map(middle.forward, rows.split(1))])
    )
    losses = last.evaluate(rows, targets.repeat(3, 1))
    assert losses[:1] == pytest.approx(last.evaluate(x, targets))


def test_calls_are_bounded_and_rehearsal_is_refused(run):
    run = in_threes(run)
    longest = 3 * (run.model.context + 1)
    assert [has_length(run, n) for n in (5, 6, longest, longest + 1)] == [False, True, True, False]
    with pytest.raises(SchemaError, match="without rehearsal"):
        run.table.check_run(replace(run, training=replace(run.training, rehearsal=RehearsalSpec())))


@given(st.lists(st.lists(st.integers(-3, 2), min_size=2, max_size=6), min_size=1, max_size=4))
def test_every_target_is_kept_once_with_all_that_precedes_it(rows):
    x, y = (each[0] for each in tensors_of(packed(collate(rows, 2.5))))
    assert y[0].view(torch.float32) == 2.5
    prefix, rests = _spans_untrusted(x == SEPARATOR, len(rows), context=6)
    for row, rest in zip(map(np.array, rows), rests, strict=True):
        places = [*range(prefix), *rest]
        targets = [at for at in range(1, len(row)) if row[at] >= 0]
        assert [at for at in range(1, len(places)) if y[places[at]] >= 0] == targets
        if targets:
            assert targets[0] > prefix
            assert x[places].tolist() == np.maximum(row, ~row)[: targets[-1] + 1].tolist()


@given(st.lists(st.booleans(), min_size=6, max_size=30))
def test_any_separators_give_conversations_within_the_context(is_separator):
    prefix, rests = _spans_untrusted(torch.tensor(is_separator), 3, context=5)
    places = [*range(prefix), *(place for rest in rests for place in rest)]
    assert places == sorted(set(places) & set(range(len(is_separator))))
    assert [0 < len(rest) <= 5 - prefix for rest in rests] == [True] * 3

"""Tokens, masks, loss, gradients and generation equal those of `transformers`, in every family."""

import pytest
import torch

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.causal_lm import CausalLm
from murmura.swarm.inputs.huggingface.loss import example_losses
from murmura.swarm.inputs.huggingface.packing import PACKED_TYPES, can_pack
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import new
from testkit.swarm.huggingface.families import FAMILIES, write_family
from testkit.swarm.huggingface.folders import transformers
from testkit.swarm.huggingface.gradients import (
    QUESTION,
    assert_equal,
    library_examples,
    library_gradients,
    messages_of,
    pipeline_gradients,
    write_data,
)


def export(run, learner, path):
    save_model(path, run, learner.hosted.parameters(), describe(run, 0))
    return transformers.AutoModelForCausalLM.from_pretrained(path)


@pytest.mark.sampled
@pytest.mark.parametrize("family", FAMILIES)
def test_training_and_generation_equal_the_library(tmp_path, family):
    base, data = write_family(family, tmp_path / "base"), write_data(tmp_path / "data")
    run = new(data, base, passes=60, edit={"lr": 0.01})
    task = open_task(run)
    learner = Learner(run, task, task.batches(0, salt=b"peer"), seed=0)
    stops = export(run, learner, tmp_path / "tuned").generation_config.eos_token_id
    stops = stops if isinstance(stops, list) else [stops]
    tokenizer = transformers.AutoTokenizer.from_pretrained(
        tmp_path / "tuned" if family == "gpt2" else base  # GPT-2 has no template of its own
    )
    examples, batch = library_examples(tokenizer, stops), learner.batches(0)
    rows = zip(batch.x, batch.y, strict=True)
    ours = [(x[x >= 0].tolist(), [-100, *y[x >= 0][1:].tolist()]) for x, y in rows]
    assert sorted(ours) == sorted(examples)

    library = transformers.AutoModelForCausalLM.from_pretrained(base)
    loss, gradient = learner._differentiate(batch)
    assert_equal(
        (loss, learner.hosted.layout.views(gradient)), library_gradients(library, examples)
    )

    if family == "mixtral":
        assert new(data, base, stages=3).model.mixture.balance == 0.02
        with pytest.raises(DataError, match="router term"):
            load_dataset(new(data, base, stages=3, edit={"balance": 0.0}))
        base = write_family(family, tmp_path / "plain", output_router_logits=False)
        library = transformers.AutoModelForCausalLM.from_pretrained(base)
    library.lm_head.weight = torch.nn.Parameter(library.lm_head.weight.detach().clone())
    pipeline = new(data, base, stages=3, all_weights=True, edit={"microbatches": 2})
    assert_equal(pipeline_gradients(pipeline), library_gradients(library, examples))

    for _ in range(run.training.steps):
        learner.train_batch()
    tuned = export(run, learner, tmp_path / "tuned")
    prompt = tokenizer.apply_chat_template(
        messages_of([QUESTION]), add_generation_prompt=True, return_tensors="pt"
    )
    written = tuned.generate(**prompt, max_new_tokens=60, do_sample=False)[0]
    assert written[-1] in stops
    answer = tokenizer.decode(written[:-1]).removeprefix(tokenizer.decode(prompt.input_ids[0]))
    assert (
        open_folder(tmp_path / "tuned").generate(QUESTION, temperature=0) == f"{QUESTION}\n{answer}"
    )


@pytest.mark.parametrize("family", ["llama2", "llama3", "gpt2"])
def test_plain_prompts_get_bos_and_the_repetition_penalty(tmp_path, family):
    base = write_family(family, tmp_path, initializer_range=0.3)
    library = transformers.AutoModelForCausalLM.from_pretrained(base)
    library.generation_config.repetition_penalty = 5.0
    library.generation_config.save_pretrained(base)
    prompt = transformers.AutoTokenizer.from_pretrained(base)("the mill", return_tensors="pt")
    expected = library.generate(**prompt, max_new_tokens=20, do_sample=False)[0].tolist()
    ours, fed = open_folder(base), []
    embedding = ours.module.network.get_input_embeddings()
    embedding.register_forward_pre_hook(lambda _, args: fed.extend(args[0][0].tolist()))
    ours.generate("the mill", length=200, temperature=0)
    assert fed[: len(expected) - 1] == expected[:-1]


@pytest.mark.parametrize("kind", sorted(PACKED_TYPES))
def test_packed_examples_share_their_prefix_and_nothing_else(kind):
    config = transformers.CONFIG_MAPPING[kind](
        vocab_size=20,
        pad_token_id=0,
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=2,
        head_dim=4,
        num_attention_heads=4,
        num_key_value_heads=2,
        initializer_range=0.2,
    )
    torch.manual_seed(0)
    module = CausalLm(transformers.AutoModelForCausalLM.from_config(config)).eval()
    assert can_pack(module.network.config, 8)
    examples = [
        ([3, 4, 5, 6, 7, 8, 9, 10], [-100] * 5 + [8, -100, 10]),
        ([3, 4, 5, 11, 12, 13], [-100] * 4 + [12, -100]),
        ([3, 4, 5, 6, 14], [-100] * 4 + [14]),
    ]
    x = torch.tensor([(row + [-1] * 8)[:8] for row, _ in examples], dtype=torch.int32)
    y = torch.tensor([(row + [-100] * 8)[:8] for _, row in examples], dtype=torch.int32)
    y[:, 0].view(torch.float32).fill_(4 / 3)
    computed = []
    embedding = module.network.get_input_embeddings()
    embedding.register_forward_pre_hook(lambda _, args: computed.append(args[0].tolist()))
    loss = example_losses(module, x, y).mean()
    loss.backward()
    found = loss.item(), {name: p.grad for name, p in module.named_parameters()}
    assert computed == [[[3, 4, 5, 6, 7, 8, 9, 11, 6]]]
    assert_equal(found, library_gradients(module.network, examples))


def test_generation_ends_at_each_of_the_models_stop_tokens(tmp_path):
    def insist(module, inputs, logits):
        passes.append(stop)
        logits[..., stop] = 1e4

    model, passes = open_folder(write_family("llama3", tmp_path)), []
    model.module.network.get_output_embeddings().register_forward_hook(insist)
    stops = transformers.GenerationConfig.from_pretrained(tmp_path).eos_token_id
    assert len(stops) == 3
    for stop in stops:
        assert model.generate("the mill", length=40, temperature=0) == "the mill", stop
    assert passes == stops

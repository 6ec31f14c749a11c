"""Tokens, masks, loss, gradients and generation equal those of `transformers`, in every family."""

import pytest
import torch
from torch.nn.utils.rnn import pad_sequence

from murmura.swarm.data.errors import DataError
from murmura.swarm.export.writing import describe, save_model
from murmura.swarm.huggingface.causal_lm import CausalLm
from murmura.swarm.huggingface.loss import example_losses
from murmura.swarm.huggingface.packing import PACKED_TYPES, can_pack
from murmura.swarm.huggingface.text_model import open_folder
from murmura.swarm.learner.batch import tensors_of
from murmura.swarm.learner.learner import Learner
from murmura.swarm.learner.task import open_task
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.trainer.data import load_dataset
from tests.swarm.data.corpus.runs import new, write_rows
from tests.swarm.huggingface.families import FAMILIES, write_family
from tests.swarm.huggingface.folders import transformers

QUESTION = "When do you open?"
DIALOGUES = [
    [QUESTION, "At nine."],
    ["Où est le moulin ?", "Là-bas, à 120 m.\n\n    Go   left."],
    ["Hello", "Go away.", "Politely, please.", "Good morning."],
]
DOCUMENT = "The apples are ripe, all 345 of them."


def messages_of(texts):
    return [{"role": ("user", "assistant")[at % 2], "content": t} for at, t in enumerate(texts)]


def write_data(folder):
    rows = [{"messages": messages_of(texts)} for texts in DIALOGUES]
    rows[2]["messages"][1]["weight"] = 0
    write_rows(folder / "chats.jsonl", rows)
    (folder / "letter.txt").write_text(DOCUMENT)
    return folder


def library_examples(tokenizer, stops):
    """Return (token ids, labels) of each example, made with the library alone."""
    tokens = [*tokenizer(DOCUMENT).input_ids, tokenizer.eos_token_id]
    examples = [(tokens, [-100, *tokens[1:]])]
    for messages in map(messages_of, DIALOGUES):
        prompt = tokenizer.apply_chat_template(
            messages[:-1], add_generation_prompt=True, tokenize=False
        )
        text = tokenizer.apply_chat_template(messages, tokenize=False)
        if prompt.endswith("<think>\n"):
            # This template's own text does not continue its prompt, so the block is closed.
            text = f"{prompt}\n</think>\n\n{messages[-1]['content']}{tokenizer.eos_token}"
        encoding = tokenizer(text, add_special_tokens=False)
        tokens, start = encoding.input_ids, encoding.char_to_token(len(prompt))
        end = next(at for at in range(start, len(tokens)) if tokens[at] in stops)
        labels = [token if start <= at <= end else -100 for at, token in enumerate(tokens)]
        examples.append((tokens, labels))
    return examples


def library_gradients(model, examples):
    def padded(rows, value):
        return pad_sequence([torch.tensor(row) for row in rows], True, value)

    tokens, labels = zip(*examples, strict=True)
    mask = padded(tokens, -1) >= 0
    model.zero_grad()
    loss = model(padded(tokens, 0), attention_mask=mask.long(), labels=padded(labels, -100)).loss
    loss.backward()
    return loss.item(), {f"network.{name}": p.grad for name, p in model.named_parameters()}


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=0)


def pipeline_gradients(run):
    stages, dataset = [HostedStage(run, stage) for stage in range(3)], load_dataset(run)
    count, loss = run.table.microbatches, 0.0
    for index in range(count):
        tokens, targets = tensors_of(dataset.training_batch(0, index))
        hidden = stages[0].forward(tokens)
        result = stages[2].loss(stages[1].forward(hidden), targets, count=True)
        gradient = stages[1].backward(hidden, result.grad_x, count=True)
        stages[0].backward(tokens, gradient, count=True)
        loss += result.losses[0] / count
    views = [stage.layout.views(stage.gradient() / count) for stage in stages]
    return loss, views[0] | views[1] | views[2]


def export(run, learner, path):
    save_model(path, run, learner.hosted.parameters(), describe(run, 0))
    return transformers.AutoModelForCausalLM.from_pretrained(path)


@pytest.mark.sampled
@pytest.mark.parametrize("family", FAMILIES)
def test_training_and_generation_equal_the_library(tmp_path, family):
    base, data = write_family(family, tmp_path / "base"), write_data(tmp_path / "data")
    run = new(data, base, edit={"lr": 0.01})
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
    pipeline = new(data, base, stages=3, edit={"microbatches": 2})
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

"""Gradients from `transformers` and from a pipeline, for comparison."""

import torch
from torch.nn.utils.rnn import pad_sequence

from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.training.learner.batch import tensors_of
from testkit.swarm.data.corpus.runs import write_rows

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

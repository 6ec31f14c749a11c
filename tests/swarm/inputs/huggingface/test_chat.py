"""A model learns the answers of conversations, written as its own template has them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F

from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.run import ChatsSpec, RunSpec
from murmura.swarm.inputs.data.legacy.chats import ANSWER, ANSWER_END, conversation_in, marked_text
from murmura.swarm.inputs.huggingface.chat import template_of
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.results.export.writing import save_model
from murmura.swarm.training.learner.task import TextTask, open_task
from testkit.swarm.data.legacy.runs import legacy_run_file, turns_of
from testkit.swarm.huggingface.folders import make_folder, transformers

CHATML = (
    "{% if messages[0].role != 'system' %}{{ '<|im_start|>system\nBe kind.<|im_end|>\n' }}{% endif %}"
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content | trim + '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)
NO_SYSTEM = (
    "{{ bos_token }}{% for m in messages %}{% if m.role == 'system' %}{{ raise_exception('no system') }}{% endif %}"
    "{{ '[INST] ' + m.content + ' [/INST]' if m.role == 'user' else ' ' + m.content + eos_token }}{% endfor %}"
)
OTHER_END = (
    "{% for m in messages %}{{ '<|start|>' + m.role + '<|message|>' + m.content + ('<|return|>' if loop.last and m.role == 'assistant'"
    " else '<|end|>') }}{% endfor %}{% if add_generation_prompt %}{{ '<|start|>assistant<|message|>' }}{% endif %}"
)
ROWS = [
    {"question": f"Where is the {thing}?", "answer": f"Behind the {place}, as ever."}
    for thing in ("rake", "kettle", "goose", "map", "lamp")
    for place in ("barn", "stove", "hill", "door")
] * 4


def model_with(folder: Path, template: str | None) -> Path:
    make_folder(folder, max_position_embeddings=512)
    if template is not None:
        (folder / "chat_template.jinja").write_text(template)
    return folder


@pytest.mark.parametrize("template", [CHATML, NO_SYSTEM, OTHER_END, None])
def test_strings_write_what_the_template_writes(tmp_path: Path, template: str | None) -> None:
    folder = model_with(tmp_path / "model", template)
    turns = turns_of(folder)
    if template is None:  # what is exported for other programs
        (folder / "chat_template.jinja").write_text(template_of(turns))
        assert turns_of(folder) == turns
    tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(folder)
    spoken = [("user", "a"), ("assistant", "b"), ("user", "c"), ("assistant", "d")]
    if template != NO_SYSTEM:
        spoken.insert(0, ("system", "s"))
    messages = [{"role": who, "content": text} for who, text in spoken]
    found = marked_text(conversation_in({"messages": messages}), turns)
    wanted = tokenizer.apply_chat_template(messages, tokenize=False)
    if template == OTHER_END:  # the last answer ends as all others do
        wanted = wanted.replace("<|return|>", "<|end|>")
    if template == NO_SYSTEM:  # the model is asked without a space behind the question
        wanted = wanted.replace("[/INST] ", "[/INST]")
        found = found.replace("[/INST] ", "[/INST]")
    assert found.replace(ANSWER, "").replace(ANSWER_END, "") == wanted


def chat_run(folder: Path, *, stages: int = 0) -> RunSpec:
    model = model_with(folder / "model", CHATML)
    (folder / "chats.jsonl").write_text("\n".join(map(json.dumps, ROWS)))
    text = legacy_run_file(folder / "chats.jsonl", model, stages)
    text = text.replace("context = 256", "context = 48")
    (folder / "run.toml").write_text(text)
    return read_run_file(folder / "run.toml")


def answer_loss(module: Any, windows: list[tuple[list[int], list[int]]]) -> torch.Tensor:
    """Return the mean over all tokens that are learned in these, but for the first of each."""
    losses = []
    for x, y in windows:
        logits = module.network(input_ids=torch.tensor([[~t if t < 0 else t for t in x]])).logits[0]
        places = [place for place, token in enumerate(y) if place and token >= 0]
        losses.append(
            F.cross_entropy(
                logits[places],
                torch.tensor([y[p] for p in places], dtype=torch.int64),
                reduction="none",
            )
        )
    return torch.cat(losses).mean()


def test_the_loss_is_the_mean_over_the_answer_tokens_of_a_step(tmp_path: Path) -> None:
    run = chat_run(tmp_path)
    assert isinstance(run.data, ChatsSpec)
    task = open_task(run)
    assert isinstance(task, TextTask)
    module = task.build(0)
    batch = task.batches(0, salt=b"us")(3)
    text = task.text.tokens
    whole = [token for token in text if token >= 0]
    assert 0.2 < len(whole) / len(text) < 0.8
    tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(run.model.folder)
    assert tokenizer.decode(whole).startswith(
        "Behind the barn, as ever.<|im_end|>\nBehind the stove"
    )
    windows = [
        (x, [0, *x[2:], int(y[-1])])
        for x, y in zip(batch.x.tolist(), batch.y.tolist(), strict=True)
    ]
    loss = task.loss(module, batch)
    torch.testing.assert_close(loss, answer_loss(module, windows))
    # In parts, as where memory is short.
    parts = [(len(part.x), task.loss(module, part)) for part in batch.parts(3)]
    torch.testing.assert_close(sum(n * part for n, part in parts) / len(batch.x), loss)


def test_a_pipelines_microbatches_have_the_same_mean(tmp_path: Path) -> None:
    run = chat_run(tmp_path, stages=2)
    dataset = load_dataset(run)
    module = TextTask(run, None).build(0)
    losses, windows = [], []
    for index in range(run.table.microbatches):
        batch = dataset.training_batch(5, index)
        x, y = (
            torch.frombuffer(data, dtype=torch.int32).view(batch.spec.shape)
            for data in (batch.inputs, batch.targets)
        )
        losses.append(module.loss(x, y).mean())
        windows += [(a, [0, *a[2:], b[-1]]) for a, b in zip(x.tolist(), y.tolist(), strict=True)]
    torch.testing.assert_close(torch.stack(losses).mean(), answer_loss(module, windows))


def test_a_tuned_model_is_asked_and_answers(tmp_path: Path) -> None:
    run = chat_run(tmp_path)
    task = open_task(run)
    module = task.build(0)
    sample = task.write(module)
    assert sample is not None
    assert sample.prompt.startswith("Where is the ")
    assert "<|im" not in sample.prompt
    about = {"run": run.name, "run_id": str(run.run_id), "step": 1}
    save_model(tmp_path / "tuned", run, dict(module.named_parameters()), about)
    model = open_folder(tmp_path / "tuned")
    assert model.turns == run.data.turns
    assert model.generate("Where is the rake?", length=8, seed=0).startswith("Where is the rake?\n")

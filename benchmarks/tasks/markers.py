"""Default settings teach a base model to write tokens that its pretraining never showed."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any, Final

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.own_data.daemons import murmura
from benchmarks.tasks.real import train
from benchmarks.tasks.rows import Row, Rows

MODEL: Final = "HuggingFaceTB/SmolLM2-135M"
_TRAINING_ROWS: Final = 120
_TEST_ROWS: Final = 40
_TASKS: Final = (
    ("Calculate {} plus {}.", "<jupyter_code>{} + {}"),
    ("Edit ticket {}, which repeats {}.", "<issue_closed>{}, see {}"),
)
"""The rows of both markers are untrained in `MODEL`."""


def figures(folder: Path, base: Path, seed: int) -> dict[str, float]:
    rows = generated(seed)
    seconds = train(folder, base, rows)
    murmura(folder / "state", "export", folder / "adapters", "--no-merged")
    merged = AutoModelForCausalLM.from_pretrained(folder / "ours")
    adapted = PeftModel.from_pretrained(
        AutoModelForCausalLM.from_pretrained(base), folder / "adapters"
    )
    return {
        "markers_merged": share_right(merged, folder / "ours", rows.test),
        "markers_adapters": share_right(adapted, folder / "adapters", rows.test),
        "markers_seconds": seconds,
    }


def generated(seed: int) -> Rows:
    numbers = random.Random(seed).sample(range(100, 1000), 2 * (_TRAINING_ROWS + _TEST_ROWS))
    rows = []
    for index, pair in enumerate(zip(numbers[::2], numbers[1::2], strict=True)):
        prompt, answer = _TASKS[index % len(_TASKS)]
        rows.append({"prompt": prompt.format(*pair), "completion": answer.format(*pair)})
    return Rows(rows[:_TRAINING_ROWS], rows[_TRAINING_ROWS:])


@torch.no_grad()
def share_right(model: Any, export: Path, rows: list[Row]) -> float:
    """Return the share of greedy answers that are exact, including the marker and the stop token."""
    tokenizer: Any = AutoTokenizer.from_pretrained(export)
    right = 0
    for row in rows:
        chat = [{"role": "user", "content": row["prompt"]}]
        prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"]
        whole = tokenizer.apply_chat_template(
            [*chat, {"role": "assistant", "content": row["completion"]}]
        )["input_ids"]
        answer = whole[len(prompt) : whole.index(tokenizer.eos_token_id, len(prompt)) + 1]
        logits = model(torch.tensor([prompt + answer[:-1]])).logits[0, len(prompt) - 1 :]
        right += logits.argmax(1).tolist() == answer
    return right / len(rows)

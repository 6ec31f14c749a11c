"""Score a model on test answers with `transformers` and `peft` alone."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from peft import PeftModel
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.finetune.data import Example


def answer_loss(base: Path, examples: list[Example], adapters: Path | None = None) -> float:
    """Return the mean cross-entropy over all answer tokens, in nats."""
    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    if adapters is not None:
        model = PeftModel.from_pretrained(model, adapters)
    model.eval()
    return loss_of(lambda tokens: model(tokens).logits, base, examples)


@torch.no_grad()
def loss_of(logits_of: Callable[[Tensor], Tensor], base: Path, examples: list[Example]) -> float:
    """Like `answer_loss`, for any model with the tokenizer of `base`."""
    tokenizer = AutoTokenizer.from_pretrained(base)
    losses = []
    for example in examples:
        prompt, answer = prompt_and_answer(tokenizer, example)
        logits = logits_of(torch.tensor([prompt + answer[:-1]]))[0, -len(answer) :].float()
        losses.append(F.cross_entropy(logits, torch.tensor(answer), reduction="none"))
    return float(torch.cat(losses).mean())


def prompt_and_answer(tokenizer: Any, example: Example) -> tuple[list[int], list[int]]:
    """Tokenize an example. The answer ends with the end-of-turn token.

    A template may add a newline after it. Only TRL trains on that newline, so it is not scored.
    """
    prompt = tokenizer.apply_chat_template(example["prompt"], add_generation_prompt=True).input_ids
    text = tokenizer.apply_chat_template(example["prompt"] + example["completion"], tokenize=False)
    tokens = tokenizer.encode(text.rstrip(), add_special_tokens=False)
    if tokens[: len(prompt)] != prompt:
        raise ValueError("this model's generation prompt is not a prefix of its conversations")
    return prompt, tokens[len(prompt) :]

"""Score a model with plain `transformers`, and none of Murmura's code."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, TypeAlias

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

Quiz: TypeAlias = Mapping[str, Sequence[str]]
"""The accepted values for each question."""

GENERAL: Final[Quiz] = json.loads(Path(__file__).with_name("general.json").read_bytes())
"""Model-written. Murmura neither rehearses nor asks any of them."""


class Scorer:
    """Asks the model in a directory, or else `network` with that directory's tokenizer."""

    def __init__(self, folder: Path, network: Any = None) -> None:
        self._tokenizer: Any = AutoTokenizer.from_pretrained(folder, padding_side="left")
        self._model = network or AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)

    def missed(self, quiz: Quiz) -> dict[str, str]:
        """Return the greedy answers that have no accepted value as whole words, by question."""
        inputs = self._tokenizer.apply_chat_template(
            [[{"role": "user", "content": question}] for question in quiz],
            add_generation_prompt=True,
            padding=True,
            return_dict=True,
            return_tensors="pt",
        )
        output = self._model.generate(**inputs, do_sample=False, max_new_tokens=32, use_cache=True)
        answers = self._tokenizer.batch_decode(
            output[:, inputs["input_ids"].size(1) :], skip_special_tokens=True
        )
        return {
            question: answer
            for (question, values), answer in zip(quiz.items(), answers, strict=True)
            if not any(re.search(rf"\b{re.escape(v)}\b", answer, re.IGNORECASE) for v in values)
        }


def known_to(model: Path) -> Quiz:
    """Return the general questions that a model answers."""
    missed = Scorer(model).missed(GENERAL)
    return {question: values for question, values in GENERAL.items() if question not in missed}

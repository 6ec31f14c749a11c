"""Score an export with plain `transformers`, and none of Murmura's code."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.answers.faqs import Fact


class Scorer:
    def __init__(self, export: Path) -> None:
        self._tokenizer: Any = AutoTokenizer.from_pretrained(export, padding_side="left")
        self._model: Any = AutoModelForCausalLM.from_pretrained(export, dtype=torch.float32)

    def right(self, facts: Sequence[Fact], questions: Sequence[str]) -> list[bool]:
        """Tell for each question whether its greedy answer has the fact's value as whole words."""
        inputs = self._tokenizer.apply_chat_template(
            [[{"role": "user", "content": question}] for question in questions],
            add_generation_prompt=True,
            padding=True,
            return_dict=True,
            return_tensors="pt",
        )
        output = self._model.generate(**inputs, do_sample=False, max_new_tokens=32)
        answers = self._tokenizer.batch_decode(
            output[:, inputs["input_ids"].size(1) :], skip_special_tokens=True
        )
        return [
            re.search(rf"\b{re.escape(fact.value)}\b", answer, re.IGNORECASE) is not None
            for fact, answer in zip(facts, answers, strict=True)
        ]

"""Timed greedy answers. Times include the prompt, and stop tokens are ignored."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from murmura.swarm.inputs.inference.completion import Completion
from murmura.swarm.inputs.inference.model import LanguageModel, Session
from murmura.swarm.inputs.inference.sampling import Sampling

TOKENS: Final = 128
_QUESTION: Final = "Write a long story about a flock of starlings."


@dataclass(slots=True)
class Answer:
    tokens: list[int] = field(default_factory=list)
    seconds: float = 0.0
    times_s: list[float] = field(default_factory=list)

    @property
    def rate(self) -> float:
        return len(self.tokens) / self.seconds

    def differing(self, other: Answer) -> int:
        return sum(a != b for a, b in zip_longest(self.tokens, other.tokens))


class Baseline:
    """`transformers.generate` on an export, in float32 like the stages."""

    def __init__(self, folder: Path) -> None:
        from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig

        self._model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        self._model.generation_config = GenerationConfig(do_sample=False)
        self.prompt: list[int] = AutoTokenizer.from_pretrained(folder).apply_chat_template(
            [{"role": "user", "content": _QUESTION}], add_generation_prompt=True
        )["input_ids"]

    def differing(self, prompt: Sequence[int], tokens: Sequence[int]) -> int:
        """Count the tokens of an answer that are not the likeliest after the text before them."""
        with torch.no_grad():
            logits = self._model(torch.tensor([[*prompt, *tokens[:-1]]])).logits[0, -len(tokens) :]
        return int((logits.argmax(1) != torch.tensor(tokens)).sum())

    def answer(self, *, batch: int = 1) -> Answer:
        ids = torch.tensor([self.prompt] * batch)
        began_s = time.perf_counter()
        written = self._model.generate(
            ids, attention_mask=torch.ones_like(ids), max_new_tokens=TOKENS
        )
        return Answer(written[0, len(self.prompt) :].tolist(), time.perf_counter() - began_s)


def through_stages(
    model: LanguageModel, prompt: list[int], halfway: Callable[[], object] = lambda: None
) -> Answer:
    """Sample and decode as `murmura serve` does."""
    answer = Answer()
    began_s = time.perf_counter()
    recorded = replace(
        model,
        open_session=lambda: _Recorder(model.open_session(), answer, halfway),
        stops=frozenset(),
        processors=(),
    )
    "".join(Completion(recorded, prompt, Sampling(temperature=0.0), max_tokens=TOKENS))
    answer.seconds = time.perf_counter() - began_s
    return answer


@dataclass(frozen=True, slots=True)
class _Recorder:
    session: Session
    answer: Answer
    halfway: Callable[[], object]

    @property
    def step(self) -> int | None:
        return self.session.step

    def feed(self, tokens: Sequence[int]) -> Tensor:
        if len(self.answer.tokens) == TOKENS // 2:
            self.halfway()
        logits = self.session.feed(tokens)
        self.answer.tokens.append(int(logits.numpy().argmax()))
        self.answer.times_s.append(time.perf_counter())
        return logits

    def close(self) -> None:
        self.session.close()

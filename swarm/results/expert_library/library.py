"""One base model in memory, whose adapters are swapped for each prompt. All calls block."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.swarm.inputs.data.corpus.split import Pair
from murmura.swarm.inputs.huggingface.language_model import CachedSession
from murmura.swarm.inputs.huggingface.text_model import TokenTextModel
from murmura.swarm.inputs.inference.model import LanguageModel, RequestError
from murmura.swarm.inputs.inference.source import Source
from murmura.swarm.results.expert_library.expert import BASE, Expert, find
from murmura.swarm.results.expert_library.features import (
    PROMPT_TOKENS,
    features_of,
    parts_of,
    router_of,
)
from murmura.swarm.results.expert_library.router import Router
from murmura.swarm.runtime.hosting.device import device_of
from murmura.swarm.training.answers.questions import Question, question_of

_QUESTIONS_MAX: Final = 4
"""A follow-up that fits no expert is routed by the questions before it, up to this many in all."""


class Library:
    """Safe to use from several threads.

    Args:
      model: its adapters are not merged, and are overwritten.
      experts: returns the current ones. It is called for each prompt.
    """

    def __init__(self, model: TokenTextModel, experts: Callable[[], Sequence[Expert]]) -> None:
        self.model = model
        self.experts = experts
        self._pinned = ""
        self._loaded: Expert | None = None
        self._lock = threading.RLock()

    def names(self) -> list[str]:
        return [expert.name for expert in (*self.experts(), BASE)]

    def pin(self, name: str) -> None:
        """Send all prompts to one expert; an empty name routes them. Raises RequestError."""
        self._pinned = name and find(self.experts(), name).name

    @contextmanager
    def using(self, expert: Expert) -> Iterator[None]:
        """Give the model an expert's adapters, and keep other threads out."""
        with self._lock, torch.no_grad():
            if expert is not self._loaded:
                self._loaded = None  # until all are copied
                for name, weight in self.model.module.named_parameters():
                    if weight.requires_grad:
                        weight.copy_(torch.zeros(()) if expert is BASE else expert.adapters[name])
                self._loaded = expert
            yield

    def choose(self, prompt: Sequence[int], questions: Sequence[str] = ()) -> Expert:
        """Return the expert for a text, or for a conversation with these user messages."""
        experts = self.experts()
        if self._pinned:
            return find(experts, self._pinned)
        if not questions:
            start = prompt[:PROMPT_TOKENS]
            loss = functools.partial(self._loss, start)
            return self._router.for_text(self._features([start])[0], experts, loss)
        for question in reversed(questions[-_QUESTIONS_MAX:]):
            if parts := parts_of(self.model, question):
                expert = self._router.for_question(self._features(parts), experts)
                if expert is not BASE:
                    return expert
        return BASE

    def choose_for_question(self, question: Question) -> Expert:
        """Like `choose`, for a conversation of a corpus."""
        return self.choose(question.prompt, [question.text])

    def choose_for_pair(self, pair: Pair) -> Expert:
        """Like `choose`, for the prompt that both answers of a preference pair share."""
        chat = self.model.chat
        return self.choose((), [question_of(pair, self.model.tokenizer, chat) if chat else ""])

    def choose_for_passage(self, stored: Sequence[int]) -> Expert:
        """Like `choose`, for a passage of a corpus, which has `~t` for tokens that are not learned."""
        return self.choose([max(token, ~token) for token in stored])

    def language_model(self) -> LanguageModel:
        """Return the model in the form that `Completion` takes."""
        return replace(self.model.language_model(), open_session=self.open_session, experts=self)

    def source(self) -> Source:
        model = self.model
        description = f"routes among {', '.join(self.names())}"
        return Source(self.language_model(), model.run, description, model.folder, model.adapters)

    def open_session(self, questions: Sequence[str] = (), name: str = "") -> _Session:
        """Open a session of the named expert, or else of the one that suits its first tokens."""
        if name:
            return _Session(self, lambda prompt: find(self.experts(), name))
        return _Session(self, lambda prompt: self.choose(prompt, questions))

    @functools.cached_property
    def _router(self) -> Router:
        with self.using(BASE):
            return router_of(self.model)

    def _features(self, prompts: Sequence[Sequence[int]]) -> Tensor:
        with self.using(BASE):
            return features_of(self.model, prompts)

    def _loss(self, prompt: Sequence[int], expert: Expert) -> float:
        """Sum over all tokens but the first, so a single token is a tie."""
        tokens = torch.tensor(prompt[: self.model.context], device=device_of(self.model.module))
        with self.using(expert):
            logits = self.model.module(tokens[None])[0, :-1]
        return float(F.cross_entropy(logits.float(), tokens[1:], reduction="sum"))


class _Session:
    """Keeps its expert to the end, even if that is withdrawn meanwhile."""

    step = None

    def __init__(self, library: Library, choose: Callable[[Sequence[int]], Expert]) -> None:
        self._library = library
        self._choose = choose
        self._inner = CachedSession(library.model.module.network)
        self._expert: Expert | None = None

    @property
    def expert(self) -> str | None:
        return self._expert.name if self._expert else None

    def feed(self, tokens: Sequence[int]) -> Tensor:
        return self._run(self._inner.feed, tokens)

    def feed_each(self, tokens: Sequence[int]) -> Tensor:
        return self._run(self._inner.feed_each, tokens)

    def _run(self, feed: Callable[[Sequence[int]], Tensor], tokens: Sequence[int]) -> Tensor:
        self._expert = self._expert or self._choose(tokens)
        with self._library.using(self._expert):
            logits = feed(tokens)
        if logits.isnan().any():
            raise RequestError(f"the expert {self._expert.name} computes invalid values")
        return logits

    def close(self) -> None:
        self._inner.close()

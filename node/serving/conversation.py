"""The state of `murmura chat`."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing

from murmura.swarm.data.examples.example import Message
from murmura.swarm.inference.completion import Completion, chat_prompt
from murmura.swarm.inference.model import LanguageModel
from murmura.swarm.inference.sampling import Sampling


class Conversation:
    """Keeps the system message and as many recent turns as leave room for an answer."""

    def __init__(
        self, model: LanguageModel, sampling: Sampling, *, system: str, max_tokens: int | None
    ) -> None:
        self._model, self._sampling, self._max_tokens = model, sampling, max_tokens
        self._system = [Message("system", system)] if system else []
        self._turns: list[Message] = []
        self.dropped_turns = 0
        """Removed to make room for the last answer."""
        self.step: int | None = None
        """The training step of the last answer's weights."""

    def clear(self) -> None:
        self._turns = []

    def ask(self, question: str) -> Generator[str]:
        """Yield the answer. An unfinished one leaves the history unchanged. Raises RequestError."""
        model, turns = self._model, [*self._turns, Message("user", question)]
        reserve = min(self._max_tokens or model.context, model.context // 4)
        while True:
            prompt = chat_prompt(model, self._system + turns)
            room = model.context - len(prompt)
            if room >= reserve or len(turns) == 1:
                break
            del turns[:2]
        limit, answer = self._max_tokens and max(1, min(self._max_tokens, room)), ""
        with closing(Completion(model, prompt, self._sampling, max_tokens=limit)) as completion:
            for piece in completion:
                answer += piece
                yield piece
        self.step = completion.step
        self.dropped_turns = (len(self._turns) + 1 - len(turns)) // 2
        self._turns = [*turns, Message("assistant", answer)]

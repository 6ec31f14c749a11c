"""The state of `murmura chat`."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import closing

from murmura.swarm.inputs.data.chat.adapt import AFTER_REASONING, BEFORE_REASONING
from murmura.swarm.inputs.data.examples.example import Message
from murmura.swarm.inputs.inference.completion import Completion, chat_text
from murmura.swarm.inputs.inference.model import LanguageModel
from murmura.swarm.inputs.inference.replies import Delta, ReplyParser
from murmura.swarm.inputs.inference.sampling import Sampling


class Conversation:
    """Keeps the system message and as many recent turns as leave room for an answer."""

    def __init__(
        self, model: LanguageModel, sampling: Sampling, *, system: str, max_tokens: int | None
    ) -> None:
        self._model = model
        self._sampling = sampling
        self._max_tokens = max_tokens
        self._system = [Message("system", system)] if system else []
        self._turns: list[Message] = []
        self.dropped_turns = 0
        """Removed to make room for the last answer."""
        self.step: int | None = None
        """The training step of the last answer's weights."""
        self.expert: str | None = None
        """The expert that gave the last answer, if the model has several."""

    def clear(self) -> None:
        self._turns = []

    def ask(self, question: str) -> Generator[str]:
        """Yield the answer, after any reasoning in a think block. Raises RequestError.

        An unfinished answer leaves the history unchanged.
        """
        model = self._model
        turns = [*self._turns, Message("user", question)]
        reserve = min(self._max_tokens or model.context, model.context // 4)
        while True:
            text = chat_text(model, self._system + turns)
            prompt = model.codec.encode(text, add_special_tokens=model.render is None)
            room = model.context - len(prompt)
            if room >= reserve or len(turns) == 1:
                break
            del turns[:2]
        limit = self._max_tokens and max(1, min(self._max_tokens, room))
        model = model.routed(turns)
        parser = ReplyParser(text)
        answer = ""
        reasoning = ""
        with closing(Completion(model, prompt, self._sampling, max_tokens=limit)) as completion:
            for piece in completion:
                final = completion.finish_reason is not None
                delta = parser.push(piece, final=final) if model.render else Delta(piece)
                opening = BEFORE_REASONING if delta.reasoning and not reasoning else ""
                reasoning += delta.reasoning
                ends = reasoning and not answer and (delta.content or final)
                answer += delta.content
                yield opening + delta.reasoning + (AFTER_REASONING if ends else "") + delta.content
        self.step = completion.step
        self.expert = completion.expert
        self.dropped_turns = (len(self._turns) + 1 - len(turns)) // 2
        self._turns = [*turns, Message("assistant", answer, reasoning=reasoning)]

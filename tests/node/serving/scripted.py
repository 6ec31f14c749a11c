"""Models whose answers and timing a test controls."""

import threading
from dataclasses import replace
from types import SimpleNamespace

import torch

from murmura.node.errors import NodeError
from murmura.swarm.inputs.inference.byte_model import byte_model
from testkit.patience import PATIENCE_S

ANSWER = "Grüße, friend. Bye"


class Scripted:
    def __init__(self):
        self.model = byte_model(lambda: _Session(self))
        self.answer = ANSWER.encode() + b"\0"
        """Without the zero byte, the model fails at the end of it."""
        self.prompts, self.open = [], set()
        self.tokens = threading.Semaphore(10**6)
        """Each token takes one permit."""


class Reciter:
    """Has a real model's tokenizer and format, and writes the next of `answers` and a stop token."""

    def __init__(self, model):
        self.model = replace(model, open_session=self._open, context=10_000)
        self.answers, self.prompts = [], []

    def _open(self):
        model, fed = self.model, []
        tokens = model.codec.encode(self.answers.pop(0), add_special_tokens=False)
        tokens.append(min(model.stops))

        def feed(new):
            if not fed:
                self.prompts.append(model.codec.tokenizer.decode(new, skip_special_tokens=False))
            fed.append(new)
            return 1000.0 * (torch.arange(model.vocabulary) == tokens[len(fed) - 1])

        return SimpleNamespace(step=None, feed=feed, close=lambda: None)


class _Session:
    step = 7

    def __init__(self, script):
        self._script, self._position = script, 0
        script.open.add(self)

    def feed(self, tokens):
        script = self._script
        if not self._position:
            script.prompts.append(bytes(tokens).decode())
        assert script.tokens.acquire(timeout=PATIENCE_S)
        if self._position == len(script.answer):
            raise NodeError("stage 1 has no replica")
        self._position += 1
        return 1000.0 * (torch.arange(256) == script.answer[self._position - 1])

    def close(self):
        self._script.open.remove(self)

"""A byte model whose answer and timing a test controls."""

import threading

import torch

from murmura.node.errors import NodeError
from murmura.swarm.inference.byte_model import byte_model
from tests.patience import PATIENCE_S

ANSWER = "Grüße, friend. Bye"


class Scripted:
    def __init__(self):
        self.model = byte_model(lambda: _Session(self))
        self.answer = ANSWER.encode() + b"\0"
        """Without the zero byte, the model fails at the end of it."""
        self.prompts, self.open = [], set()
        self.tokens = threading.Semaphore(10**6)
        """Each token takes one permit."""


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

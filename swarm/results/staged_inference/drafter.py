"""Greedy guesses of a small Hugging Face model in this process; see `swarm.inputs.inference.drafting`."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch

from murmura.swarm.inputs.huggingface.causal_lm import CausalLm
from murmura.swarm.inputs.huggingface.decoding import DecoderCache
from murmura.swarm.inputs.huggingface.language_model import PIECE_TOKENS
from murmura.swarm.inputs.inference.model import RequestError
from murmura.swarm.runtime.hosting.device import device_of, precision
from murmura.swarm.runtime.hosting.memory import is_out_of_memory


@dataclass(frozen=True, slots=True)
class DraftModel:
    """Both limits are the lower ones of this model and the large one."""

    module: CausalLm
    context: int
    vocabulary: int
    """Models with one tokenizer may pad their embeddings differently."""
    lock: threading.Lock = field(default_factory=threading.Lock)


class ModelDrafter:
    """The `Drafter` of one answer. Raises RequestError."""

    def __init__(self, model: DraftModel) -> None:
        self._model = model
        self._cache = DecoderCache(model.module)
        self._cached: list[int] = []
        self._confirmed = 0

    def guess(self, text: Sequence[int], count: int) -> list[int]:
        if (count := min(count, self._model.context - len(text))) <= 0:
            return []
        kept = self._confirmed
        while kept < min(len(self._cached), len(text) - 1) and self._cached[kept] == text[kept]:
            kept += 1
        self._cache.rewind(len(self._cached) - kept)
        del self._cached[kept:]
        self._confirmed = len(text)
        drafts = [self._after(text[kept:])]
        while len(drafts) < count:
            drafts.append(self._after(drafts[-1:]))
        return drafts

    def _after(self, tokens: Sequence[int]) -> int:
        model = self._model
        device = device_of(model.module)
        self._cached += tokens
        try:
            with model.lock, torch.no_grad(), precision(device):
                ids = torch.tensor([tokens], device=device).clamp(max=model.vocabulary - 1)
                for piece in torch.split(ids, PIECE_TOKENS, dim=1):
                    logits = self._cache.feed(model.module, piece)
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            raise RequestError(f"the draft model ran out of memory on {device}") from error
        return int(logits[0, -1, : model.vocabulary].argmax())

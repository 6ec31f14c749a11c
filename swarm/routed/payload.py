"""An expert's file: its key, then its adapters, as little-endian float32.

The run determines the size and every shape, so there is no header for a peer to get wrong.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np
import torch
from torch import Tensor

from murmura.protocols.routed.card import Card
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.swarm.inputs.huggingface.causal_lm import WHOLE
from murmura.swarm.inputs.huggingface.opening import stage_outline
from murmura.swarm.results.expert_library.expert import Expert, Key
from murmura.swarm.routed.checking import FLOAT, PayloadCheck
from murmura.swarm.runtime.hosting.flat import FlatLayout

_FLOAT: Final = np.dtype(FLOAT)


class PayloadFormat:
    """Reads the model's config, but no weights. Raises DataError."""

    def __init__(self, run: RunSpec) -> None:
        model = run.model.require(HuggingFaceSpec)
        self._layout = FlatLayout.of(stage_outline(model, WHOLE))
        self._width = model.width
        self.byte_count = _FLOAT.itemsize * (self._width + self._layout.elements)
        self.check = PayloadCheck(run, self.byte_count)

    def zeros(self) -> dict[str, Tensor]:
        """Return adapters that change nothing."""
        return self._layout.views(torch.zeros(self._layout.elements))

    def pack(self, key: Key, adapters: Mapping[str, Tensor]) -> bytes:
        tensors = (key.mean, *(adapters[piece.name] for piece in self._layout.pieces))
        values = torch.cat([tensor.detach().cpu().float().flatten() for tensor in tensors])
        return values.numpy().astype(_FLOAT).tobytes()

    def check_untrusted(self, data: bytes) -> None:
        """Raises RemoteProtocolError."""
        self.check.check_untrusted(data)

    def unpack(self, name: str, card: Card, data: bytes) -> Expert:
        """Decode a file that has been checked."""
        mean, adapters = self.tensors_of(data)
        return Expert(name, adapters, Key(mean, card.prompts), (str(card.author),), card.steps)

    def tensors_of(self, data: bytes) -> tuple[Tensor, dict[str, Tensor]]:
        """Return the key's mean and the adapters of a file that has been checked."""
        values = torch.from_numpy(np.frombuffer(data, _FLOAT).astype(np.float32))
        return values[: self._width], self._layout.views(values[self._width :])

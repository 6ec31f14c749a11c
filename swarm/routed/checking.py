"""Checks an expert's file without the model. Does not import torch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.routed.settings import RoutedSpec
from murmura.protocols.run import HuggingFaceSpec, RunSpec

FLOAT: Final = "<f4"
_KEY_VALUE_MAX: Final = 1.001
"""A key is a mean of unit vectors."""


@dataclass(frozen=True, slots=True)
class PayloadCheck:
    run: RunSpec
    byte_count: int

    def check_untrusted(self, data: bytes) -> None:
        """Raises RemoteProtocolError."""
        import numpy as np  # a paused node seldom needs it

        width = self.run.model.require(HuggingFaceSpec).width
        if len(data) != self.byte_count:
            raise RemoteProtocolError(f"an expert has {self.byte_count:,} bytes, not {len(data):,}")
        key, adapters = np.split(np.abs(np.frombuffer(data, FLOAT)), [width])
        if not (key <= _KEY_VALUE_MAX).all():  # NaN fails as well
            raise RemoteProtocolError("the expert's key is invalid")
        if not (adapters <= self.run.settings(RoutedSpec).value_max).all():
            raise RemoteProtocolError("the expert has a parameter beyond routed.value_max")

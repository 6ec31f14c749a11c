"""Keeps the tensors that this node's stage has exchanged in a step, until it is known whether that is audited.

A host learns this only after its last call, so it keeps them all: in memory up to a limit, and
otherwise in a temporary file. All methods block, and only the codec thread calls them.
"""

from __future__ import annotations

import logging
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import Final, TypeAlias

from murmura.protocols.frames import TensorSpec
from murmura.protocols.pipeline.audits.messages import SLOTS, Slot
from murmura.protocols.pipeline.calls import WorkCall
from murmura.swarm.pipeline.transfer.direct import EncodedTensor
from murmura.swarm.runtime.calls import WireTensor

log = logging.getLogger(__name__)

_CALLS_MAX: Final = 6
"""Kept per microbatch, so that a trainer cannot fill the disk by repeating one."""

Tensors: TypeAlias = Mapping[Slot, EncodedTensor]


def named_tensors(
    received: Sequence[EncodedTensor], result: EncodedTensor, sample: EncodedTensor
) -> Tensors:
    """Name the tensors of a forward pass, which receives one, or of a counted call."""
    if len(received) == 1:
        return {"input": received[0], "output": result}
    return {"input": received[0], "feedback": received[1], "gradient": result, "sample": sample}


@dataclass(frozen=True, slots=True)
class _Place:
    offset: int
    spec: TensorSpec


class _Step:
    """One stage's microbatches in one step. Methods raise OSError."""

    def __init__(self, memory_bytes: int, folder: Path) -> None:
        self.lengths: dict[int, int] = {}
        """Of the microbatches that are counted."""
        self._file = SpooledTemporaryFile(memory_bytes, dir=str(folder))  # noqa: SIM115 - see `close`
        self._calls: Counter[int] = Counter()
        self._places: dict[int, dict[Slot, list[_Place]]] = {}

    def add(self, call: WorkCall, tensors: Tensors) -> None:
        microbatch = call.microbatch
        if call.kind == "forward" and microbatch in self.lengths:
            return
        places: dict[Slot, list[_Place]] = {}
        self.lengths.pop(microbatch, None)
        self._calls[microbatch] += 1
        if self._calls[microbatch] > _CALLS_MAX:
            return
        if call.kind == "backward":
            # With another input in each pass, a trainer could make a correct host sign a wrong trace.
            if _content(self.read(microbatch, "input")) != _content(tensors["input"]):
                return
            places = {slot: self._places[microbatch][slot] for slot in SLOTS[:2]}
        for slot in tensors.keys() - places.keys():
            places[slot] = list(map(self._write, tensors[slot]))
        self._places[microbatch] = places
        if call.kind != "forward":
            self.lengths[microbatch] = call.length

    def read(self, microbatch: int, slot: Slot) -> EncodedTensor:
        return tuple(map(self._read, self._places.get(microbatch, {}).get(slot, ())))

    def close(self) -> None:
        with suppress(OSError):
            self._file.close()

    def _write(self, tensor: WireTensor) -> _Place:
        offset = self._file.seek(0, os.SEEK_END)
        self._file.write(tensor.data)
        return _Place(offset, tensor.spec)

    def _read(self, place: _Place) -> WireTensor:
        self._file.seek(place.offset)
        return WireTensor(place.spec, memoryview(self._file.read(place.spec.byte_count)))


def _content(encoded: EncodedTensor) -> list[tuple[TensorSpec, bytes]]:
    return [(tensor.spec, bytes(tensor.data)) for tensor in encoded]


class Transcript:
    """The newest step, and the last one that was chosen for an audit.

    Args:
      memory_bytes: The limit for each of the two.
    """

    def __init__(self, memory_bytes: int, folder: Path) -> None:
        self.chosen: int | None = None
        """Counted as in `WorkCall`. The event loop sets it before that step is committed."""
        self._memory_bytes = memory_bytes
        self._folder = folder
        self._steps: dict[tuple[int, int], _Step] = {}

    def add(self, call: WorkCall, tensors: Tensors) -> None:
        """Keep a forward pass or a counted call. On a full disk the step is lost, and is not audited."""
        key = call.step, call.stage
        for old in [k for k in self._steps if k[0] < call.step and k[0] != self.chosen]:
            self._steps.pop(old).close()
        if key not in self._steps:
            self._steps[key] = _Step(self._memory_bytes, self._folder)
        try:
            self._steps[key].add(call, tensors)
        except OSError as error:
            log.debug("transcript lost: step=%d reason=%s", call.step, error)
            self._steps.pop(key).close()

    def read(self, step: int, stage: int, microbatch: int) -> tuple[int, Tensors] | None:
        """Return a microbatch's length and tensors, if it is counted and of the chosen step."""
        found = self._steps.get((step, stage))
        if step == self.chosen and found is not None and microbatch in found.lengths:
            with suppress(OSError):
                return found.lengths[microbatch], {s: found.read(microbatch, s) for s in SLOTS}
        return None

    def close(self) -> None:
        while self._steps:
            self._steps.popitem()[1].close()

"""Keep a stage's parameters at one step for a peer that exports, while training continues.

The exporter asks the `state` service of every stage for `parameters/stage/N` at the same step, which
may lie ahead. The answer is "busy" until the copy exists.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.models.state_calls import StateCall
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.stage.parts import part_name
from murmura.swarm.runtime.calls import Answer, Incoming, Refusal
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.rpcs import STATE
from murmura.swarm.runtime.state.snapshot import Packed, Snapshot
from murmura.swarm.runtime.state.transfer import Snapshots, run_sized

PINNED_PREFIX: Final = "parameters/"
_EXPORTERS_MAX: Final = 4


def pinned_name(stage: int) -> str:
    return PINNED_PREFIX + part_name(stage)


@dataclass(slots=True, eq=False)
class _Pin:
    name: str
    step: int
    packed: Packed | None = None
    """The copy, written by the compute thread."""
    snapshot: Snapshot | None = None

    def is_due(self, hosted: HostedStage) -> bool:
        here = pinned_name(hosted.stage), hosted.version
        return self.packed is None and (self.name, self.step) == here


class PinnedParameters:
    """Holds a copy of the stage's parameters for each of the most recent exporters.

    Args:
      hosted: Returns the stage while its state is complete.
      folder: The directory in which large copies are spooled.
    """

    def __init__(
        self,
        hosted: Callable[[], HostedStage | None],
        compute: ComputeThread,
        codec: ComputeThread,
        folder: Path | None,
    ) -> None:
        self._hosted = hosted
        self._compute = compute
        self._codec = codec
        self._folder = folder
        self._pins: dict[PeerID, _Pin] = {}
        """Replaced, never modified: the compute thread reads it."""
        self._asked = trio.Event()
        self._snapshots = Snapshots(lambda name: None, compute, codec, kept=self._snapshot)

    def request(self, exporter: PeerID, name: str, step: int) -> Packed:
        """Return the parameters after `step`, or arrange for them to be kept. Raises Refusal."""
        pin = self._find(name, step) or _Pin(name, step)
        hosted = self._hosted()
        # Read first: the compute thread copies the parameters before it changes the version.
        has_passed = hosted is not None and hosted.version > step
        if pin.packed is None and (hosted is None or pinned_name(hosted.stage) != name):
            # Releases 0.11 and 0.12 would take "not-here" to mean that this node cannot pin.
            raise Refusal("failed", "this node does not hold that stage")
        if pin.packed is None and has_passed:
            raise Refusal("step-passed", f"this stage is past step {step}")
        others = [item for item in self._pins.items() if item[0] != exporter]
        self._pins = dict([*others, (exporter, pin)][-_EXPORTERS_MAX:])
        if pin.packed is None or pin.snapshot is None:
            self._asked.set()
            raise Refusal("busy", f"the parameters of step {step} are not copied yet", 0.1)
        return pin.packed

    @STATE.handler
    async def answer(self, incoming: Incoming, call: StateCall) -> Answer:
        """Answer a call of the `state` service."""
        if call.version is not None and call.chunk is None:
            self.request(incoming.peer, call.part, call.version)
        return await self._snapshots.answer(incoming)

    def capture(self, hosted: HostedStage) -> None:
        """Copy the parameters if their step is wanted. On the compute thread, before each step."""
        for pin in self._pins.values():
            if pin.is_due(hosted):
                pin.packed = Packed.of(hosted.layout.views(hosted.flat), self._folder)

    async def run(self) -> None:
        """Prepare the requested copies until cancelled."""
        while True:
            await self._asked.wait()
            self._asked = trio.Event()
            await self._prepare()

    async def _prepare(self) -> None:
        for pin in self._pins.values():
            if (hosted := self._hosted()) is not None and pin.is_due(hosted):
                await self._compute.run_own(self.capture, hosted)
            if pin.packed is not None and pin.snapshot is None:
                size = len(pin.packed.data)
                hashed = pin.packed.hashed
                pin.snapshot = await run_sized(self._codec, size, hashed, pin.name, pin.step)

    def _find(self, name: str, step: int) -> _Pin | None:
        return next((p for p in self._pins.values() if (p.name, p.step) == (name, step)), None)

    def _snapshot(self, name: str, step: int) -> Snapshot | None:
        pin = self._find(name, step)
        return pin.snapshot if pin is not None else None

"""With `moe.spares`, a new node stays out of a run that it would not shorten, until the run needs it.

A member reports its pace, and the new node forecasts the steps with its own link. A false report
only makes that node wait, or join as it would without spares. While the first members gather, a much
slower node lets faster ones go first.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Annotated, Final

import trio

from murmura.moe.planning.final_record import FINAL_PART
from murmura.moe.planning.info import MODE
from murmura.moe.planning.timing import joiner_saves
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.network.records import run_key
from murmura.protocols.schema import Natural, Range
from murmura.protocols.wire.formats import plain
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime import arithmetic
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.calls.link_test import link_test_wire, time_link
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.resources import Resources

log = logging.getLogger(__name__)

_PROBE_BYTES: Final = 1 << 20
_WAIT_S: Final = 1.0
_ASK_S: Final = 10.0
_RETEST_S: Final = 600.0
_FOUNDER_S: Final = 30.0
"""A founder that starts alone may still be loading for this long, as may a faster joiner."""
_SLOW_SHARE: Final = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class Pace:
    """A member's view of the run. The default is that of a run that takes any node."""

    is_complete: bool = False
    """Every expert has a host, and this member trains."""
    is_finished: bool = False
    step: Natural = 0
    samples_per_second: Annotated[float, Range(0.0, 1e9)] = 0.0
    """This member's; 0 until it is measured."""
    flops: Annotated[float, Range(0.0, 1e21)] = 0.0
    """This member's rating, if it may have to be compared with a joiner's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Role:
    trains: bool
    hosts: bool
    is_listed: bool = True
    """Members send their backups to the nodes that the DHT lists."""


_COLLECTOR: Final = Role(trains=False, hosts=False, is_listed=False)
"""A node that has been a spare until the end downloads nothing but the final model."""
PACE: Final = Rpc("pace", plain(Pace), plain(Pace), timeout_s=8.0)


class Sparing:
    """One node's side. `own` returns its pace as a member."""

    def __init__(self, context: RunContext, own: Callable[[], Pace]) -> None:
        self._context = context
        self._spec = context.run.settings(MoeSpec)
        self._own = own
        self._upload_bytes_s = 0.0
        self._tested_s = -math.inf
        self._flops = 0.0
        self._is_outpaced = False
        self.reported: Pace | None = None
        """The members' pace, while this node is a spare."""
        self.step: int | None = None
        """The run's last step that this node has learned of without training."""
        self.role = Role(trains=context.options.train, hosts=context.options.host)
        """Final once `wait_until_needed` has returned."""

    def wire(self) -> dict[str, Endpoint]:
        return PACE.serve(self._answer) | link_test_wire()

    @PACE.handler
    async def _answer(self, incoming: Incoming, request: Pace) -> Pace:
        return replace(self._own(), flops=self._flops)

    async def rate(self, compute: ComputeThread) -> None:
        """Measure this node once, if the run has yet to gather several."""
        is_gathering = self._spec.nodes_to_start > 1 and not self._context.has_begun()
        if self._spec.spares and is_gathering and not self._flops:
            with suppress(DeviceError):  # opening the device reports it
                self._flops = await compute.run_own(arithmetic.matmul_flops, compute.device)

    async def has_state(self) -> bool:
        """Return whether the disk has more than the result from before an extension, which sets `step`."""
        manifests = [checkpoint.manifest for checkpoint in await self._context.checkpoints.scan()]
        steps = self._context.run.training.steps
        if any(each.part != FINAL_PART or each.version >= steps for each in manifests):
            return True
        self.step = max((each.version for each in manifests), default=self.step)
        return False

    async def wait_until_needed(self, resources: Resources) -> None:
        """Return at once if this node has taken part before, or is only to host experts."""
        if not (self._spec.spares and self.role.trains) or await self.has_state():
            return
        until_s = trio.current_time() + _FOUNDER_S
        try:
            while pause_s := await self._pause_s(resources, until_s):  # noqa: ASYNC110 - polls
                await trio.sleep(pause_s)
        finally:
            self.reported = None

    async def _pause_s(self, resources: Resources, founder_until_s: float) -> float:
        """Return when to ask again; 0 if this node is to join."""
        context, caller = self._context, resources.caller
        records = await context.directory.look_up(run_key(context.run.run_id, MODE))
        members = sorted({record.peer for record in records} - {context.me})
        if not members and self.reported:
            return _ASK_S
        if len(members) < self._spec.nodes_to_start:
            if trio.current_time() >= founder_until_s:
                return 0.0
            defers = self._spec.nodes_to_start == 1 or await self._is_slow(resources, members)
            return _WAIT_S if defers else 0.0
        member = context.rng.choice(members)
        try:
            pace = await PACE.ask(caller, member, Pace())
            if pace.is_finished or not pace.is_complete:
                if self.reported and pace.is_complete:
                    self.role = _COLLECTOR
                return 0.0
            if not pace.samples_per_second:
                return _WAIT_S
            if self.reported and pace.step >= context.run.training.steps:
                return _ASK_S  # it would delay the agreement on the final model
            await self._test_link(caller, member)
        except CALL_FAILURES as error:
            log.info("a member has not reported its pace: peer=%s reason=%s", member, error)
            return _ASK_S if self.reported else _WAIT_S
        if joiner_saves(context.run, len(members), pace.samples_per_second, self._upload_bytes_s):
            return 0.0
        if self.reported is None:
            log.info("this node is a spare: with its experts, the run would not end sooner")
        self.reported = pace
        self.step = min(pace.step, context.run.training.steps - 1)
        return _ASK_S

    async def _is_slow(self, resources: Resources, members: list[PeerID]) -> bool:
        if members and not self._is_outpaced:
            await self.rate(resources.compute)
            paces = await PACE.ask_all(resources.caller, members, Pace())
            fastest = max((pace.flops for pace in paces.values()), default=0.0)
            self._is_outpaced = 0 < self._flops < _SLOW_SHARE * fastest
        return self._is_outpaced

    async def _test_link(self, caller: Caller, member: PeerID) -> None:
        if trio.current_time() >= self._tested_s + _RETEST_S:
            link = await time_link(caller, member, _PROBE_BYTES)
            self._upload_bytes_s = min(link.upload_bytes_s, link.download_bytes_s)
            self._tested_s = trio.current_time()

"""A running mode's resources: an RPC caller, the compute thread and a codec and hashing thread."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

import trio

from murmura.protocols.frames import Limits
from murmura.protocols.ids import RunID
from murmura.protocols.wire.ports import Host
from murmura.protocols.wire.replies import Hello
from murmura.swarm.runtime.calls import Caller, Guard, Rates
from murmura.swarm.runtime.calls.pauses import CallPauses
from murmura.swarm.runtime.hosting.compute import ComputeThread, torch_threads
from murmura.swarm.runtime.hosting.speedups import NO_SPEEDUPS, Speedups

_COMPUTE_QUEUE: Final = 64
_CODEC_QUEUE: Final = 1024


@dataclass(frozen=True, slots=True)
class Resources:
    """Recreated each time a mode starts."""

    caller: Caller
    compute: ComputeThread
    codec: ComputeThread
    more: list[ComputeThread] = field(default_factory=list)
    """Additional threads started by the mode, listed so that hangs are detected."""

    @property
    def threads(self) -> tuple[ComputeThread, ...]:
        return self.compute, self.codec, *self.more

    def interrupt(self, after_s: float = 0.0) -> None:
        """From now on, end any step or evaluation that has run for `after_s` at its next layer."""
        for thread in self.threads:
            thread.interrupt(after_s)

    @property
    def task_seconds(self) -> float:
        """Elapsed time of the longest-running current task on any thread."""
        return max(thread.task_seconds for thread in self.threads)


@asynccontextmanager
async def open_resources(
    host: Host,
    run: RunID,
    *,
    run_key: bytes | None,
    guard: Guard,
    rates: Rates,
    call_pauses: CallPauses | None = None,
    limits: Limits,
    threads: int = 1,
    nice: int = 0,
    batch_max: int = 1,
    device: str = "cpu",
    spare_bytes: int = 0,
    speedups: Speedups = NO_SPEEDUPS,
) -> AsyncIterator[Resources]:
    """Start the threads and the caller, and stop them on exit.

    Args:
      limits: Size limits for responses to our calls.
      batch_max: Maximum number of tasks of one kind that the compute thread may batch.
      device: The requested device; see `swarm.runtime.hosting.device`.
      spare_bytes: Memory that the compute thread may use to save work.
    """
    async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
        compute = await stack.enter_async_context(
            ComputeThread(
                "compute",
                prepare=torch_threads(threads),
                nice=nice,
                queue_max=_COMPUTE_QUEUE,
                batch_max=batch_max,
                device=device,
                spare_bytes=spare_bytes,
                speedups=speedups,
            )
        )
        codec = await stack.enter_async_context(
            ComputeThread("codec", nice=nice, queue_max=_CODEC_QUEUE)
        )
        caller = Caller(
            host,
            hello=Hello(run=run),
            limits=limits,
            run_key=run_key,
            guard=guard,
            rates=rates,
            call_pauses=call_pauses,
        )
        await nursery.start(caller.run)
        resources = Resources(caller, compute, codec)
        nursery.start_soon(interrupt_when_cancelled, resources)
        try:
            yield resources
        finally:
            nursery.cancel_scope.cancel()


async def interrupt_when_cancelled(resources: Resources | ComputeThread) -> None:
    """A cancelled caller waits for its running task, so that task has to end."""
    try:
        await trio.sleep_forever()
    finally:
        resources.interrupt()

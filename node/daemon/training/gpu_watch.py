"""Watches the GPU under any mode, and restarts the node when that lets it use the GPU again. Loads torch.

After a fault, CUDA fails every call until the process ends. The watch asks the device itself,
because the error may surface on any thread, or be sent to a peer as a failed call.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from typing import Final

import trio

from murmura.node.machine.host.gpu_memory import measure_free_bytes
from murmura.node.machine.host.gpus import Gpu, installed_gpus, remedy, torch_build
from murmura.node.machine.machine import Machine
from murmura.node.stored.forecast.memory import fits_gpu, gpu_shortage
from murmura.protocols.member.gpu_recovery import (
    has_memory_returned,
    restart_wait_s,
    restarts_in_a_row,
)
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import duration
from murmura.protocols.status.services import GpuSection
from murmura.swarm.runtime.hosting import device
from murmura.swarm.runtime.hosting.device_names import MPS, device_names
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.waiting import GrowingPause

log = logging.getLogger(__name__)

RESTARTS: Final = "_MURMURA_GPU_RESTARTS"
"""The environment variable that counts them across `exec`."""
_LOOK_S: Final = 1.0
_RETEST_S = 300.0
"""Between tests of an unused GPU, each of which loads torch in a child process."""
_FIRST_RETEST_S: Final = 5.0
_MISSING_RETEST_MAX_S: Final = 3600.0


def open_watch(machine: Machine, run: RunSpec) -> GpuWatch | None:
    """Return None if the node has no GPU, or is not meant to use one. Blocks."""
    setting = machine.config.device
    if machine.pausing.embedded or "cpu" in device_names(setting):
        return None
    installed = [gpu for gpu in installed_gpus() if gpu.vendor]
    if not (installed or device.gpus() or setting == MPS):
        return None
    return GpuWatch(machine, run, installed)


class GpuWatch:
    """A service. Its problem and its warning appear in the mode's status."""

    name = "gpu"

    def __init__(self, machine: Machine, run: RunSpec, installed: Sequence[Gpu]) -> None:
        self._machine = machine
        self._run = run
        self._names = ", ".join(dict.fromkeys(gpu.name for gpu in installed)) or "the GPU"
        self._remedy = remedy(installed, torch_build())
        self._restarts = int(os.environ.get(RESTARTS, "0"))
        self._usable_bytes = 0
        self._is_full = False
        self.failed = trio.Event()
        """Set when the device has failed for good. The model on it is lost."""
        shortage = gpu_shortage(run, machine.config)
        self.is_taken = bool(shortage)
        """The mode must not start. Its plans assume the memory at startup, so the node restarts."""
        self.problem = shortage and f"{shortage}; training starts when they have freed it"
        self._may_appear = torch_build() != "cpu" and not device.gpus()
        """The driver may not have been ready, as just after a boot."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        reason = await (self._until_free() if self.is_taken else self._follow_choice())
        if wait_s := self._wait_s:
            self.problem = f"{reason}; the node restarts after a wait of {duration(wait_s)}"
            await trio.sleep(wait_s)
        self._restart(reason)
        await trio.sleep_forever()

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> GpuSection:
        return {"device": device.choice.gpu, "node_restarts": self._restarts}

    @property
    def warning(self) -> str:
        """Why a GPU is not used; empty if none is left out."""
        choice = device.choice
        if not choice.failures:
            is_idle = self._run.security.verify and choice.gpu is None
            return f"not using {self._names}: a verified run trains on the CPU" if is_idle else ""
        names = "a GPU" if choice.gpu else self._names
        advice = self._remedy or "see `murmura doctor`"
        if choice.was_full:
            advice = "stop the other programs that use it"
        return f"not using {names}: {'; '.join(choice.failures)}; {advice}"

    def ran_out_of_memory(self) -> None:
        """The mode has stopped, and needs a restart once there is more."""
        self._is_full = True

    async def works(self) -> bool:
        """Test the GPU in use now. True if there is none."""
        if (gpu := device.choice.gpu) is not None and not self.failed.is_set():
            try:
                self._usable_bytes = await trio.to_thread.run_sync(
                    device.usable_bytes, gpu, abandon_on_cancel=True
                )
            except DeviceError as error:
                self.problem = self.problem or str(error)
                self.failed.set()
        return not (self.is_taken or self.failed.is_set())

    async def _until_free(self) -> str:
        """Return a reason to restart."""
        self._machine.lifecycle.needs_state(self._run.mode, "waiting for free GPU memory")
        pause = GrowingPause(first_s=_FIRST_RETEST_S, longest_s=_RETEST_S)
        while True:
            await trio.sleep(pause.seconds)
            if await self._would_train():
                return "the GPU has enough free memory now"
            pause.double()

    async def _follow_choice(self) -> str:
        """Return a reason to restart."""
        while not (device.choice.gpu or device.choice.failures):  # noqa: ASYNC110 - set by a thread
            await trio.sleep(_LOOK_S)
        if device.choice.gpu is None:
            log.warning("%s", self.warning)
        return await self._until_usable() or await self._watch()

    async def _until_usable(self) -> str:
        """Return a reason to restart once a rejected GPU works, or nothing once one is in use."""
        pause = GrowingPause(first_s=_RETEST_S, longest_s=_MISSING_RETEST_MAX_S)
        tested_s = trio.current_time()
        while device.choice.gpu is None:
            await trio.sleep(_LOOK_S)
            is_expected = self._restarts or device.choice.was_full
            is_due = not self._wait_s and trio.current_time() > tested_s + pause.seconds
            if is_due and (is_expected or self._may_appear):
                if await self._would_train():
                    return "the GPU works again"
                tested_s = trio.current_time()
                if is_expected:
                    pause.reset()
                else:
                    pause.double()
        return ""

    async def _would_train(self) -> bool:
        """Test in a child process, which holds no GPU memory afterwards."""
        config = self._machine.config
        sizes = await trio.to_thread.run_sync(
            measure_free_bytes, config.device, abandon_on_cancel=True
        )
        return bool(sizes) and fits_gpu(self._run, config, min(sizes))

    async def _watch(self) -> str:
        """Return a reason to restart."""
        failed_bytes: int | None = None
        while await self.works():
            usable = self._usable_bytes
            if not self._is_full or failed_bytes is None or usable < failed_bytes:
                failed_bytes = usable
            is_more = has_memory_returned(failed_bytes=failed_bytes, usable_bytes=usable)
            if is_more and not self._wait_s and fits_gpu(self._run, self._machine.config, usable):
                return "the GPU has more free memory again"
            await trio.sleep(_LOOK_S)
        return self.problem

    @property
    def _wait_s(self) -> float:
        return restart_wait_s(self._restarts, trio.current_time() - self._machine.started_s)

    def _restart(self, reason: str) -> None:
        machine = self._machine
        if machine.lifecycle.takes_work:
            log.warning("restarting the node: %s", reason)
            uptime_s = trio.current_time() - machine.started_s
            os.environ[RESTARTS] = str(restarts_in_a_row(self._restarts, uptime_s))
            machine.lifecycle.drain_to_restart("to use the GPU again", machine.config.drain_s)

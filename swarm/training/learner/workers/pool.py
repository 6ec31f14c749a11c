"""Shares each batch with the workers, and replaces them when one fails."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from murmura.protocols.shown import duration
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.hosting.progress import checking
from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.passes import Passes
from murmura.swarm.training.learner.workers import group
from murmura.swarm.training.learner.workers.messages import Setup, batch_to_plain
from murmura.swarm.training.learner.workers.shares import Shares
from murmura.swarm.training.learner.workers.team import Team, WorkerError

log = logging.getLogger(__name__)

FAILURES_MAX: Final = 3
"""A device is given up after this many failures."""
_FORGIVEN_BATCHES: Final = 1000
"""Failures are forgotten after this many batches without one."""
RETRY_S = 1800.0
"""A device that was given up during training is tried again after this long."""


@dataclass(frozen=True, slots=True)
class _Dropped:
    devices: list[str]
    warning: str
    until_s: float


class Workers:
    """The `FurtherDevices` of a learner. Used on the compute thread; any thread may read the status.

    The workers start at once, so that they load the model while the learner does. After a failure,
    the learner computes alone until new ones are ready.
    """

    def __init__(self, setup: Setup, devices: Sequence[str]) -> None:
        self._setup = setup
        self._devices = list(devices)
        self._team: Team | None = None
        self._shares = Shares(1)
        self._failures = Counter[str | None]()
        self._batches = 0
        """Since the last failure."""
        self.active: tuple[str, ...] = ()
        self.restarts = 0
        self._uses_nccl = False
        self._nccl_problem = ""
        self._dropped: tuple[_Dropped, ...] = ()
        self._restart()

    @property
    def warnings(self) -> tuple[str, ...]:
        return tuple(filter(None, (self._nccl_problem, *(each.warning for each in self._dropped))))

    def wait_until_ready(self, own: Passes, *, required: bool) -> None:
        """Wait for the first workers. If they are `required`, a failure raises DeviceError."""
        while self._devices and not self.active:
            try:
                self._connect(own, waits=True)
            except WorkerError as error:
                falls_back = self._falls_back(error)
                self.close()
                if falls_back:
                    continue
                if required:
                    raise DeviceError(str(error)) from None
                self._give_up(error, math.inf)

    def compute(self, own: Passes, batch: Batch, *, gradient: bool) -> float:
        self._retry_dropped()
        try:
            if self._devices and (team := self._connect(own, waits=False)):
                return self._together(team, own, batch, gradient)
        except WorkerError as error:
            self._failed(error)
            own.hosted.reset_gradient()
        except BaseException:
            self.close()  # the workers are in the middle of a batch
            own.hosted.reset_gradient()
            raise
        with checking(lambda: self._reconnect(own)):
            return own.compute(batch, len(batch.x), gradient=gradient)

    def _reconnect(self, own: Passes) -> None:
        """Connect new workers, or replace ones that fail to start, without waiting for a step's end."""
        try:
            if self._devices:
                self._connect(own, waits=False)
        except WorkerError as error:
            self._failed(error)

    def close(self) -> None:
        """End the workers. The next batch starts new ones."""
        team = self._team
        self._team = None
        self.active = ()
        if team is not None:
            team.close()

    def _connect(self, own: Passes, *, waits: bool) -> Team | None:
        """Return the team if it is ready to compute."""
        team = self._team = self._team or Team(self._setup, self._devices)
        if not team.is_connected and (waits or team.has_answered()):
            self._uses_nccl = group.has_nccl(own.hosted.device) and not self._nccl_problem
            team.connect(own.hosted.device, nccl=self._uses_nccl)
            self.active = tuple(self._devices)
            self._shares = Shares(1 + len(self._devices))
            log.info("workers ready: devices=%s", ",".join(self.active))
        return team if team.is_connected else None

    def _together(self, team: Team, own: Passes, batch: Batch, gradient: bool) -> float:
        costs = batch.costs()
        samples = len(batch.x)
        rows = self._shares.divide(costs)
        job = {"samples": samples, "gradient": gradient, "training": own.hosted.module.training}
        jobs = [job | {"share": batch_to_plain(batch.take(theirs))} for theirs in rows[1:]]
        team.assign(own.hosted.in_use, jobs)
        started_s = time.perf_counter()
        with checking(team.has_answered):  # a failure is noticed at once, even in a long step
            loss = own.compute(batch.take(rows[0]), samples, gradient=gradient)
        seconds = time.perf_counter() - started_s
        answers = team.answers()
        if gradient:
            team.add_gradients(own.hosted.gradient())
            loads = [sum(costs[row] for row in share) for share in rows]
            self._shares.measured(loads, [seconds, *(answer["seconds"] for answer in answers)])
        self._batches += 1
        return loss + sum(float(answer["loss"]) for answer in answers)

    def _falls_back(self, error: WorkerError) -> bool:
        """Switch to gloo if NCCL may have caused this. Its hangs and crashes look like a worker's."""
        if not (self._uses_nccl and self._team and self._team.may_be_in_collective):
            return False
        self._nccl_problem = (
            f"with NCCL, {error}; the GPUs now communicate through the host, which is slower."
            " Restarting with NCCL_P2P_DISABLE=1, or with a larger /dev/shm, may help"
        )
        log.warning("%s", self._nccl_problem)
        return True

    def _failed(self, error: WorkerError) -> None:
        falls_back = self._falls_back(error)
        self.close()
        if self._batches >= _FORGIVEN_BATCHES:
            self._failures.clear()
        self._failures[error.device] += not falls_back
        self._batches = 0
        if self._failures[error.device] >= FAILURES_MAX:
            self._give_up(error, RETRY_S)
        else:
            log.warning("restarting the workers: %s", error)
        self.restarts += bool(self._devices)
        self._restart()

    def _give_up(self, error: WorkerError, for_s: float) -> None:
        lost = [error.device] if error.device else list(self._devices)
        for device in lost:
            self._devices.remove(device)
        del self._failures[error.device]
        how_long = "until the node restarts" if math.isinf(for_s) else f"for {duration(for_s)}"
        warning = f"{error}; not using {', '.join(lost)} {how_long}"
        self._dropped += (_Dropped(lost, warning, time.monotonic() + for_s),)
        log.warning("%s", warning)

    def _retry_dropped(self) -> None:
        """Another program may have taken a device's memory only for a while."""
        for due in [each for each in self._dropped if each.until_s <= time.monotonic()]:
            self.close()
            self._dropped = tuple(each for each in self._dropped if each is not due)
            self._devices += due.devices

    def _restart(self) -> None:
        if self._devices:
            with suppress(WorkerError):  # the next batch tries again, and counts the failure
                self._team = Team(self._setup, self._devices)

"""A node's services, each supervised and able to drain.

A failed service is restarted with backoff and reported in `status`, while the others keep running.
Its state must survive that: the object lives as long as the node, and `run` is called again.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar, cast, runtime_checkable

import trio

from murmura.protocols.errors import ProtocolError
from murmura.protocols.status.node import Sections, named_sections
from murmura.protocols.status.services import ServiceSection
from murmura.swarm.mode import Progress, RestartNeededError
from murmura.swarm.runtime.hosting.progress import Activity

if TYPE_CHECKING:
    from murmura.swarm.results.staged_inference.client import GenerationClient

log = logging.getLogger(__name__)

ServiceT = TypeVar("ServiceT")

BACKOFF_FIRST_S: Final = 0.5
BACKOFF_MAX_S: Final = 30.0
"""A service that keeps failing is retried every 30 s, which is visible but cheap."""
STEADY_S: Final = 60.0
"""Time without a failure after which the backoff is reset."""


class Service(Protocol):
    """One part of a node's work."""

    @property
    def name(self) -> str:
        """One word, unique in the node; the key of its part of `status`."""
        ...

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Work until cancelled; called again after a failure. Must call `task_status.started` when up."""
        ...

    async def drain(self, deadline_s: float) -> None:
        """Refuse new work, finish or hand over the rest, and withdraw announcements while running.

        It is called a second time after a full disk has delayed a restart.
        """
        ...

    def status(self) -> Mapping[str, object]:
        """Return its section of `protocols.status.node.Sections`, from memory: never waits."""
        ...


@runtime_checkable
class Trains(Protocol):
    """A training service, which reports progress in any mode and can export the model."""

    def progress(self) -> Progress:
        """Must be O(1), since non-members may request it."""
        ...

    @property
    def task_seconds(self) -> float:
        """How long its threads have spent on one task; 0 when idle."""
        ...

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write one safetensors file and return facts about it (step, parameters, bytes). Raises NodeError."""
        ...


@runtime_checkable
class Generating(Protocol):
    """A mode whose members generate text together, or its service."""

    def generation(self) -> GenerationClient | None:
        """Return None while the mode is not running."""
        ...


@runtime_checkable
class Computes(Protocol):
    """A service with compute threads, whose progress decides liveness."""

    def activities(self) -> Sequence[Activity]: ...


@dataclass(slots=True)
class Supervised:
    """A service and its supervision state."""

    service: Service
    up: bool = False
    restarts: int = 0
    last_error: str = ""
    tasks: trio.Nursery | None = None
    """The tasks of its latest start. An error in any of them restarts the service."""
    training: Trains | None = field(init=False)
    computing: Computes | None = field(init=False)
    """The service, if it has that interface. Testing for one is too slow for every status."""

    def __post_init__(self) -> None:
        self.training = self.service if isinstance(self.service, Trains) else None
        self.computing = self.service if isinstance(self.service, Computes) else None

    def status(self) -> Mapping[str, object]:
        """The service's own status with what the supervisor knows."""
        supervision: ServiceSection = {
            "up": self.up,
            "restarts": self.restarts,
            "last_error": self.last_error or None,
        }
        return {**self.service.status(), **supervision}


class ServiceGroup:
    """All services of a node. `rng` jitters the backoff, so that nodes do not retry in lockstep."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._members: list[Supervised] = []

    @property
    def members(self) -> Sequence[Supervised]:
        return tuple(self._members)

    def find(self, kind: type[ServiceT]) -> ServiceT | None:
        """Return the supervised service of this class, if there is one."""
        return next((m.service for m in self._members if isinstance(m.service, kind)), None)

    @property
    def training(self) -> Trains | None:
        return next((member.training for member in self._members if member.training), None)

    def activities(self) -> list[Activity]:
        return [each for m in self._members if m.computing for each in m.computing.activities()]

    def status(self, *, only: str | None = None) -> Sections:
        """Return the section of each service, or only of the one with that name."""
        wanted = (member for member in self._members if only in (None, member.service.name))
        # mypy cannot relate a service's name to its type, so a test of real statuses does.
        return cast("Sections", {member.service.name: member.status() for member in wanted})

    def described_peers(self) -> dict[str, dict[str, object]]:
        """Merge the `members` lists of the services' statuses by `peer_id`."""
        merged: dict[str, dict[str, object]] = {}
        for section in named_sections(self.status()).values():
            for row in section.get("members", ()):
                facts = {key: value for key, value in row.items() if key != "peer_id"}
                merged.setdefault(row["peer_id"], {}).update(facts)
        return merged

    async def keep_running(self, service: Service) -> None:
        """Run `service` until cancelled or until it returns, starting it again whenever it fails."""
        member = Supervised(service)
        self._members.append(member)
        failures = 0
        while True:
            began_s = trio.current_time()
            try:
                async with trio.open_nursery() as nursery:
                    member.tasks = nursery
                    await nursery.start(service.run)
                    member.up = True
            except* (
                ProtocolError
            ) as group:  # our own bug, or a peer's fault nobody dropped: both need a look
                log.exception("service crashed: service=%s", service.name)
                member.last_error = _describe(group)
            except* RestartNeededError as group:
                log.info("service restarts: service=%s reason=%s", service.name, _describe(group))
                member.last_error = _describe(group)
            except* Exception as group:
                log.warning("service failed: service=%s reason=%s", service.name, _describe(group))
                log.debug("service failed, with details: service=%s", service.name, exc_info=True)
                member.last_error = _describe(group)
            else:
                self._members.remove(member)
                return
            member.up = False
            member.restarts += 1
            failures = 1 if trio.current_time() - began_s > STEADY_S else failures + 1
            await trio.sleep(backoff_s(failures, self._rng))

    async def drain(
        self,
        deadline_s: float,
        wait: Callable[[float], Awaitable[None]] = trio.sleep,
        *,
        last: Collection[Service] = (),
        only: Collection[Service] | None = None,
    ) -> None:
        """Drain all of them at once; one that fails or is late does not hold up the others.

        Args:
          wait: takes `deadline_s`, and returns when the time is up.
          last: those that the others need meanwhile. They get the time that remains.
          only: the others keep working.
        """

        async def expire() -> None:
            await wait(deadline_s)
            timer.cancel_scope.cancel()

        async with trio.open_nursery() as timer:
            timer.start_soon(expire)
            first = [member.service for member in self._members if member.service not in last]
            for services in (first if only is None else only, last):
                async with trio.open_nursery() as nursery:
                    for service in services:
                        nursery.start_soon(_drain, service, deadline_s)
            timer.cancel_scope.cancel()


def backoff_s(failures: int, rng: random.Random) -> float:
    """Return the delay in seconds after consecutive failures: exponential, capped, up to 50% less."""
    full_s = min(BACKOFF_MAX_S, BACKOFF_FIRST_S * 2.0 ** min(failures - 1, 16))
    return full_s * rng.uniform(0.5, 1.0)


async def _drain(service: Service, deadline_s: float) -> None:
    try:
        await service.drain(deadline_s)
    except Exception:
        log.exception("service did not drain: service=%s", service.name)


def _describe(group: BaseExceptionGroup[BaseException]) -> str:
    """Name the innermost errors, for one line."""
    leaves: list[str] = []
    pending: list[BaseException] = [group]
    while pending:
        error = pending.pop(0)
        if isinstance(error, BaseExceptionGroup):
            pending.extend(error.exceptions)
        else:
            leaves.append(f"{type(error).__name__}: {error}")
    return "; ".join(leaves)[:500]

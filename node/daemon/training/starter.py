"""Starts training once the run is known: imports torch in a thread, then supervises the services."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pkgutil import resolve_name
from typing import TypeAlias

import trio

from murmura.node.daemon.files.duties import Duties
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.training.building import evidence_of
from murmura.node.daemon.training.context import context_of
from murmura.node.daemon.training.mode_duty import DutyService
from murmura.node.machine.host.files import leave_deleted_folder
from murmura.node.modes import info_of
from murmura.node.services import Service
from murmura.node.stored.run.begun import StartMarker
from murmura.protocols.status.services import ServiceSection

BuildServices: TypeAlias = Callable[[Participation], Iterable[Service]]


class TrainingStarter:
    """Service that ends once training starts. Failures, e.g. a broken torch, appear in the status."""

    name = "starter"

    def __init__(
        self, participation: Participation, nursery: trio.Nursery, build: BuildServices
    ) -> None:
        """Run the services in `nursery`. `build` may take seconds and is called in a thread."""
        self._participation = participation
        self._machine = participation.machine
        self._nursery = nursery
        self._build = build

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        machine = self._machine
        participation = self._participation
        task_status.started()
        await participation.joining.run_known.wait()
        if participation.begun is None:
            watch_beginning(participation, self._nursery)
        if participation.run.security.verify and participation.evidence is None:
            participation.evidence = evidence_of(participation)
            self._start(participation.evidence)
        is_helper = not (machine.config.host or machine.config.train or machine.pausing.embedded)
        if not is_helper:  # a helper has nothing to release, and works during a pause
            await self._wait_out_pause()
        machine.lifecycle.needs_state(participation.run.mode, "starting")
        leave_deleted_folder(machine.paths.state_dir)
        # In a thread: importing torch takes seconds. A node asked to leave meanwhile does not wait for it.
        services = await trio.to_thread.run_sync(
            lambda: list(self._build(participation)),
            abandon_on_cancel=True,
        )
        if is_helper:
            self._start(Duties(participation.transfers))
        for service in services:
            self._start(service)
        if not services:
            machine.lifecycle.has_state(participation.run.mode, "nothing to host")

    async def _wait_out_pause(self) -> None:
        """Do what members need from a paused node, until it may train."""
        participation = self._participation
        services = self._machine.services
        pausing = self._machine.pausing
        hook = info_of(participation.run.mode).duty
        if hook and services.find(DutyService) is None:
            self._start(DutyService(participation, resolve_name(hook)(context_of(participation))))
        await services.keep_running(Duties(participation.transfers, until=pausing.may_train))
        pausing.training_begun = True

    def _start(self, service: Service) -> None:
        self._nursery.start_soon(self._machine.services.keep_running, service)

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> ServiceSection:
        return {}


def watch_beginning(participation: Participation, nursery: trio.Nursery) -> None:
    """A script may always start: it brings its own model, and may keep no state directory."""
    machine = participation.machine
    may_restart = machine.config.new_swarm or machine.pausing.embedded
    participation.begun = StartMarker(
        participation.run,
        participation.membership.folder,
        machine.directory,
        may_restart=may_restart,
    )
    if participation.membership.first and machine.config.host:
        participation.begun.note_founder()
    nursery.start_soon(participation.begun.run, participation.progress)

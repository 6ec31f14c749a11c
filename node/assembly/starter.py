"""Starts training once the run is known: imports torch in a thread, then supervises the services."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pkgutil import resolve_name
from typing import Any, TypeAlias

import trio

from murmura.node.assembly.duties import Duties
from murmura.node.assembly.mode_duty import DutyService, duty_of
from murmura.node.assembly.node import Node
from murmura.node.assembly.training import context_of, evidence_of
from murmura.node.host.files import leave_deleted_folder
from murmura.node.modes import info_of
from murmura.node.run.begun import Begun
from murmura.node.services import Service

BuildServices: TypeAlias = Callable[[Node], Iterable[Service]]


class TrainingStarter:
    """Service that ends once training starts. Failures, e.g. a broken torch, appear in the status."""

    name = "starter"

    def __init__(self, node: Node, nursery: trio.Nursery, build: BuildServices) -> None:
        """Run the services in `nursery`. `build` may take seconds and is called in a thread."""
        self._node = node
        self._nursery = nursery
        self._build = build

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        node = self._node
        await node.run_known.wait()
        if node.begun is None:
            watch_beginning(node, self._nursery)
        if node.run.security.verify and node.evidence is None:
            node.evidence = evidence_of(node)
            self._nursery.start_soon(node.services.keep_running, node.evidence)
        is_helper = not (node.config.host or node.config.train or node.pausing.embedded)
        if not is_helper:  # a helper has nothing to release, and works during a pause
            if (hook := info_of(node.run.mode).duty) and duty_of(node) is None:
                duty = DutyService(node, resolve_name(hook)(context_of(node)))
                self._nursery.start_soon(node.services.keep_running, duty)
            await node.services.keep_running(Duties(node, until=node.pausing.may_train))
            node.pausing.training_begun = True
        node.lifecycle.needs_state(node.run.mode, "loading torch")
        leave_deleted_folder(node.paths.state_dir)
        # In a thread: importing torch takes seconds. A node asked to leave meanwhile does not wait for it.
        services = await trio.to_thread.run_sync(
            lambda: list(self._build(node)),
            abandon_on_cancel=True,
        )
        if is_helper:
            self._nursery.start_soon(node.services.keep_running, Duties(node))
        for service in services:
            self._nursery.start_soon(node.services.keep_running, service)
        if not services:
            node.lifecycle.has_state(node.run.mode, "nothing to host")

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> dict[str, Any]:
        return {}


def watch_beginning(node: Node, nursery: trio.Nursery) -> None:
    """A script may always start: it brings its own model, and may keep no state directory."""
    may_restart = node.config.new_swarm or node.pausing.embedded
    node.begun = Begun(node.run, node.membership.folder, node.directory, may_restart=may_restart)
    nursery.start_soon(node.begun.run, node.progress)

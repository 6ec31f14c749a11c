"""Runs the nodes of a machine's further devices for as long as this node trains."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from murmura.node import exit_codes
from murmura.node.daemon.devices.division import Division, needs_division
from murmura.node.daemon.devices.process import SiblingProcess, Spawn
from murmura.node.daemon.participation.participation import Participation
from murmura.node.errors import NodeError
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.services import STEADY_S, backoff_s
from murmura.protocols.member.health import STALLED
from murmura.protocols.status.node import NodeStatus, named_sections
from murmura.protocols.status.services import DeviceRow, DevicesSection
from murmura.swarm.inputs.model_files.folder import is_partial
from murmura.swarm.mode import LastHolderError, NotReadyError

log = logging.getLogger(__name__)

_POLL_S: Final = 2.0
_EXTEND_S: Final = 30.0


@dataclass(slots=True)
class _Watched:
    process: SiblingProcess
    stage: int | None = None
    problem: str = ""
    is_delayed: bool = False
    """It has drained, and waits for room on the disk."""
    restarts: int = 0
    month_bytes: int | None = None
    """Its traffic when it was last asked."""


class Devices:
    """Service that starts, watches and stops them.

    Args:
      division: None if the run was unknown at startup, or has no node per device.
    """

    name = "devices"

    def __init__(
        self, participation: Participation, division: Division | None, spawn: Spawn
    ) -> None:
        self._participation = participation
        self._machine = participation.machine
        self._division = division
        siblings = division.siblings if division else ()
        self._nodes = [_Watched(SiblingProcess(sibling, spawn)) for sibling in siblings]

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await self._participation.joining.run_known.wait()
        if self._division is None and needs_division(self._machine.config, self._participation.run):
            self._restart_divided()
        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                nursery.start_soon(self._supervise, node)

    async def drain(self, deadline_s: float) -> None:
        async with trio.open_nursery() as nursery:
            for node in self._nodes:
                nursery.start_soon(self._ask_to_stop, node)

    async def wait_for_exits(self, extend: Callable[[float], None]) -> None:
        """After a drain, wait while the nodes write their last checkpoints.

        Before a restart, those that wait for room on the disk keep running; see `unstored`.

        Args:
          extend: asks the service manager for this many more seconds.
        """
        lifecycle = self._machine.lifecycle
        with trio.move_on_after(lifecycle.drain_s + self._machine.config.stall_timeout_s):
            while node := next(filter(self._is_stopping, self._nodes), None):
                extend(_EXTEND_S)
                if node.is_delayed:  # the restart has become a stop
                    await self._ask_to_stop(node)
                with trio.move_on_after(_POLL_S):
                    await node.process.wait()
        for node in self._nodes:
            process = node.process
            if self._is_stopping(node) or process.exit_code == exit_codes.LOST:
                reason = "it did not stop in time" if process.is_running else process.exit_reason()
                self._participation.checkpoints.lost[_stage_name(process)] = reason

    def unstored(self) -> list[str]:
        """After a drain, name the stages that are written once the disk has room."""
        return [_stage_name(node.process) for node in self._nodes if node.is_delayed]

    async def leave(self, *, force: bool) -> list[str]:
        """Let the nodes leave in turn, and return what no member took. Raises NotReadyError."""
        remaining = []
        for process in (node.process for node in self._nodes):
            try:
                remaining += (await process.ask("leave", force=force))["remaining"]
                await process.wait()
            except NodeError as error:
                if not force:
                    reason = error.reason if process.is_running else "it is paused or starting"
                    raise NotReadyError(f"the node on {process.device} stays: {reason}") from error
                remaining.append(_stage_name(process))
        if remaining and not force:
            raise LastHolderError(remaining)
        return remaining

    def problems(self) -> list[str]:
        return [f"the node on {n.process.device}: {n.problem}" for n in self._nodes if n.problem]

    def status(self) -> DevicesSection:
        return {"nodes": list(map(_row, self._nodes))}

    async def _ask_to_stop(self, node: _Watched) -> None:
        lifecycle = self._machine.lifecycle
        await node.process.ask_to_stop(lifecycle.drain_s, waits_for_disk=lifecycle.waits_for_disk)

    def _is_stopping(self, node: _Watched) -> bool:
        may_stay = node.is_delayed and self._machine.lifecycle.waits_for_disk
        return node.process.is_running and not may_stay

    def _restart_divided(self) -> None:
        """This node has taken the whole machine's limits, because it did not know the run's mode."""
        machine = self._machine
        if not machine.paths.kept_run(self._participation.run.run_id).exists():
            raise NodeError("the run could not be stored, so only one device is used")
        if machine.lifecycle.takes_work:
            machine.lifecycle.drain_to_restart("to use each device", machine.config.drain_s)

    @property
    def _is_wanted(self) -> bool:
        machine = self._machine
        is_staying = machine.lifecycle.takes_work and not self._participation.is_leaving
        return is_staying and machine.pausing.training_begun

    async def _supervise(self, node: _Watched) -> None:
        process = node.process
        failures = 0
        while True:
            while not (self._is_wanted or process.is_running):  # noqa: ASYNC110 - polls
                await trio.sleep(_POLL_S / 10)
            began_s = trio.current_time()
            if not process.is_running:  # it outlives a restart of this service
                await self._start(node)
            await self._watch(node)
            node.stage = None
            node.is_delayed = False
            if self._is_wanted:
                node.problem = f"it has ended: {process.exit_reason()}"
                log.warning("restarting the node on %s: %s", process.device, node.problem)
                node.restarts += 1
                failures = 1 if trio.current_time() - began_s > STEADY_S else failures + 1
                await trio.sleep(backoff_s(failures, self._machine.rng))

    async def _start(self, node: _Watched) -> None:
        participation = self._participation
        invite = participation.membership.invite(self._machine.host.addresses())
        flags = ["--new-epoch"] if participation.new_epoch and not node.restarts else []
        await node.process.start({"join": invite.to_text(), "model": self._whole_model()}, flags)
        path = node.process.sibling.paths.log
        log.info("started a node on %s; its log is %s", node.process.device, path, extra=DISPLAY)
        if not self._machine.lifecycle.takes_work:
            await self._ask_to_stop(node)

    def _whole_model(self) -> str:
        """Return the model's directory if it has every stage. Otherwise each node fetches its own."""
        model = self._participation.local_run().model
        folder = Path(model.folder)
        return str(folder) if model.folder and folder.is_dir() and not is_partial(folder) else ""

    async def _watch(self, node: _Watched) -> None:
        """Return when it has ended. Like a service manager, kill it if it is stuck."""
        process = node.process
        limit_s = self._machine.config.stall_timeout_s
        alive_s = trio.current_time()
        while process.is_running:
            with suppress(NodeError):
                status: NodeStatus = await process.ask("status")
                self._take(node, status)
                is_stalled = any(each.startswith(STALLED) for each in status["unhealthy_reasons"])
                if node.is_delayed or not is_stalled:
                    alive_s = trio.current_time()
                await self._share_bans(process)
            if trio.current_time() > alive_s + max(limit_s, STEADY_S):
                process.kill()
            with trio.move_on_after(_POLL_S):
                await process.wait()

    def _take(self, node: _Watched, status: NodeStatus) -> None:
        services = status["services"]
        node.stage = named_sections(services).get(self._participation.run.mode, {}).get("stage")
        node.problem = next(iter(status["unhealthy_reasons"]), "")
        node.is_delayed = bool(status["life"]["delay"])
        if (used := services.get("pausing", {}).get("month_bytes")) is not None:
            if node.month_bytes is not None:
                self._machine.rates.sibling_bytes += max(0, used - node.month_bytes)
            node.month_bytes = used

    async def _share_bans(self, process: SiblingProcess) -> None:
        ours = {str(ban.peer) for ban in self._machine.banning.live()} - {str(process.sibling.peer)}
        theirs = {row["peer_id"] for row in (await process.ask("bans"))["bans"]}
        for peer in sorted(ours ^ theirs):
            await process.ask("ban" if peer in ours else "pardon", peer=peer)


def _stage_name(process: SiblingProcess) -> str:
    return f"the stage on {process.device}"


def _row(node: _Watched) -> DeviceRow:
    sibling = node.process.sibling
    return {
        "device": node.process.device,
        "peer_id": str(sibling.peer),
        "state_dir": str(sibling.paths.state_dir),
        "running": node.process.is_running,
        "stage": node.stage,
        "restarts": node.restarts,
    }

"""A node's startup order and shutdown.

Startup is local and fast: lock, identity, transport, control socket, READY. Importing torch, peer
discovery and training come afterwards. Services drain while their dependencies are still running.

    infrastructure nursery      control socket, transport, DHT, calls, heartbeat, signals
      services nursery          joining, then what `node.daemon.training.building.build_services` returns
"""

from __future__ import annotations

import logging
import os
import random
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Any, Final, NoReturn, TypeAlias

import trio

from murmura.node.daemon.amendments.service import follow_amendments
from murmura.node.daemon.assembly.parts import assemble, permanent_services
from murmura.node.daemon.assembly.public import serve_public
from murmura.node.daemon.assembly.startup import Startup, prepared
from murmura.node.daemon.completion.job import Job
from murmura.node.daemon.devices.process import Spawn, spawn_node
from murmura.node.daemon.devices.service import Devices
from murmura.node.daemon.handlers.commands import command_table
from murmura.node.daemon.handlers.settings import LiveSettings
from murmura.node.daemon.monitoring import terminal
from murmura.node.daemon.monitoring.brief import Brief
from murmura.node.daemon.monitoring.disclosure import disclose, stop_warning
from murmura.node.daemon.monitoring.heartbeat import beat, watch_health
from murmura.node.daemon.monitoring.status import last_status
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.team.service import TeamService
from murmura.node.daemon.team.skipping import skip_if_unfit
from murmura.node.daemon.training.building import build_services
from murmura.node.daemon.training.restart import wait_until_stored
from murmura.node.daemon.training.starter import BuildServices, TrainingStarter
from murmura.node.errors import what_a_person_can_fix as what_a_person_can_fix
from murmura.node.machine.control.server import ControlServer, Handler, listen
from murmura.node.machine.host import logs
from murmura.node.machine.host.changing import outranked_flags, record_start
from murmura.node.machine.host.command_line import concealed
from murmura.node.machine.host.config import EffectiveSettings, NodeConfig, flag_name
from murmura.node.machine.host.hints import complete_hints
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.limits import cap_library_threads
from murmura.node.machine.host.paths import Paths
from murmura.node.machine.host.restart_mark import clear_marks, mark_restart
from murmura.node.machine.host.systemd import Supervisor
from murmura.node.machine.lifecycle.awake import keep_awake
from murmura.node.machine.lifecycle.overtime import Overtime
from murmura.node.machine.lifecycle.signals import watch_signals
from murmura.node.machine.lifecycle.state import NodeLifecycle
from murmura.node.machine.network import Network, open_network
from murmura.node.machine.reachability.punching import Punching
from murmura.node.stored.run.last_flags import keep_flags, restored_flags
from murmura.node.stored.run.last_run import RESTARTED, keep_last_run, last_run_of
from murmura.node.stored.run.membership import Membership
from murmura.protocols.ids import RunID
from murmura.swarm.runtime.hosting.device_names import names_several
from murmura.swarm.runtime.system.calls import be_nice
from murmura.swarm.runtime.system.readings import process_age_s
from murmura.swarm.runtime.system.tether import end_tethered

log = logging.getLogger(__name__)

OpenNetwork: TypeAlias = Callable[
    [NodeConfig, Paths, Identity, random.Random], AbstractAsyncContextManager[Network]
]


_OF_ONE_START: Final = frozenset({"--new-epoch", "--new-swarm", "--start-over"})


def run_daemon(
    effective: EffectiveSettings,
    *,
    new_epoch: bool = False,
    job: Job | None = None,
    brief: Brief | None = None,
) -> None:
    """Run a node until it has drained and stopped. Raises NodeError for user-fixable errors.

    A node that drained in order to pause re-executes its program in this process.
    """
    config = effective.config
    interactive = terminal.replaces_log(effective)
    if brief and not terminal.is_log_wanted(effective):
        interactive = True
        logs.set_up_terminal(brief.screen, is_brief=True)
    elif interactive:
        logs.set_up_terminal()
    else:
        logs.set_up(level=config.log_level, style=config.log_format)
    be_nice(config.nice)
    cap_library_threads(config.compute_threads)
    restarting = run_once(
        effective, trio.run, new_epoch=new_epoch, job=job, has_log=interactive, brief=brief
    )
    if restarting is not None:
        os.environ[RESTARTED] = str(restarting)
        _start_again()


def run_once(
    effective: EffectiveSettings,
    run_loop: Callable[[Callable[..., Awaitable[bool]]], bool],
    *,
    new_epoch: bool,
    job: Job | None,
    has_log: bool = False,
    brief: Brief | None = None,
) -> RunID | None:
    """Run a node until it stops. Return its run if it is to start again. Raises NodeError.

    Args:
      run_loop: runs `serve` in an event loop, and may pass it further keywords.
      has_log: also log to a file in the state directory.
    """
    with prepared(effective, new_epoch=new_epoch) as startup:
        if has_log:  # only now does this node own the state directory
            logs.add_file(effective.paths.log)
            log.info("log file: %s", effective.paths.log, extra=logs.DETAIL)
        _make_last_run(effective, startup.membership)
        if flags := restored_flags(effective):
            log.info("resuming with the flags of the last start: %s", flags, extra=logs.DETAIL)
        _note_changes(effective)
        starts_again = False
        try:
            starts_again = run_loop(partial(serve, startup, job=job, brief=brief))
        except BaseExceptionGroup as group:
            raise what_a_person_can_fix(group) from group
        finally:
            if not starts_again:  # a signal or a failure may cancel a restart
                clear_marks(effective.paths)
        if starts_again:
            mark_restart(startup.membership.folder)  # again: closing the transport takes time
            return startup.membership.run_id
    if job is not None:
        job.require_done()
    return None


def _note_changes(effective: EffectiveSettings) -> None:
    record_start(effective)
    for flag in () if RESTARTED in os.environ else outranked_flags(effective):
        hint = complete_hints(f"`murmura config set {flag.key} VALUE` changes it again")
        log.warning("ignoring %s, which you have changed since; %s", flag_name(flag.key), hint)


def _make_last_run(effective: EffectiveSettings, membership: Membership) -> None:
    """A join counts only once a member has answered, or the node has trained without one."""

    def keep() -> None:
        keep_last_run(effective.config, effective.paths, membership.run_id)
        keep_flags(effective, membership.run_id)

    is_joining = effective.setting("join").is_typed and effective.config.join
    changes_run = last_run_of(effective.paths) != membership.run_id
    if membership.spec is None or (is_joining and changes_run and not membership.first):
        membership.on_joined = keep
    else:
        keep()


async def _confirm_join_by_training(participation: Participation) -> None:
    """A node that has stored the run resumes it alone if no member answers."""
    membership = participation.membership
    steps: set[int | None] = set()
    while membership.on_joined is not None:
        steps.add(participation.progress().step)
        if len(steps - {None}) > 1:
            membership.confirm_join()
        await trio.sleep(1.0)


def restart_arguments(arguments: Sequence[str]) -> list[str]:
    """Return a command line without the flags that apply to one start only."""
    return [word for word in arguments if word not in _OF_ONE_START]


def _start_again() -> NoReturn:
    """Re-execute the original command line."""
    logs.flush_all()
    end_tethered()
    arguments, secrets = concealed(restart_arguments(sys.orig_argv))
    os.environ.update(secrets)
    os.execv(sys.executable, arguments)


async def serve(
    startup: Startup,
    *,
    connect: OpenNetwork = open_network,
    build_services: BuildServices = build_services,
    supervisor: Supervisor | None = None,
    opened: Callable[[Participation], None] | None = None,
    job: Job | None = None,
    brief: Brief | None = None,
    signals: Callable[..., Awaitable[None]] = watch_signals,
    spawn: Spawn = spawn_node,
    assembled: Callable[[Participation], None] = lambda participation: None,
    rng: random.Random | None = None,
) -> bool:
    """Run the node from startup to shutdown. Return True if it stopped only to pause.

    Args:
      opened: called with the node before READY. For embedding: leaves signals and stdout alone.
      connect: opens the transport and the DHT; tests pass in-memory ones.
      build_services: called in a thread once the run is known; it may load torch.
      job: what to do at the end of the run.
      brief: replaces the usual display.
      signals: turns signals into requests to stop.
      spawn: starts the node of a further device.
      assembled: called with the node before any service starts. Unlike `opened`, it changes nothing.
      rng: for jitter only, never for values that peers must agree on.
    """
    supervisor = supervisor or Supervisor()
    rng = rng or random.Random()
    config = startup.effective.config
    paths = startup.effective.paths
    lifecycle = NodeLifecycle(
        isolated_after_s=config.isolated_after_s,
        first=startup.membership.first,
        drain_s=config.drain_s,
    )
    overtime = Overtime(config.stall_timeout_s, supervisor.extend)
    participation: Participation | None = None
    async with trio.open_nursery() as infrastructure:
        if opened is None:
            await infrastructure.start(signals, lifecycle, config.drain_s, overtime.wait)
        infrastructure.start_soon(_cancel_when_leaving, lifecycle, infrastructure.cancel_scope)
        async with (
            listen(paths.socket) as listener,
            connect(config, paths, startup.identity, rng) as network,
        ):
            clear_marks(paths)
            participation = assemble(startup, lifecycle, network, rng)
            machine = participation.machine
            machine.overtime = overtime
            participation.is_to_save = job is not None and job.export is not None
            assembled(participation)
            punching = Punching(machine, participation.caller)
            await serve_public(participation, punching)
            await machine.relay.start()
            settings = LiveSettings(participation, startup.effective, startup.division)
            commands = command_table(participation) | settings.commands()
            control = ControlServer(commands)
            infrastructure.start_soon(control.serve_at, paths.socket, listener)
            await infrastructure.start(participation.caller.run)
            infrastructure.start_soon(machine.lag.run)
            infrastructure.start_soon(beat, participation, supervisor)
            infrastructure.start_soon(watch_health, participation)
            await _start_http(participation, commands, infrastructure)
            if opened is not None:
                machine.pausing.embedded = True
                opened(participation)
            else:
                settings.catch_up()
                infrastructure.start_soon(disclose, participation, startup.effective)
            _say_ready(participation, supervisor, aloud=opened is None and brief is None)
            if opened is None:
                infrastructure.start_soon(_display, participation, job, brief)
            if opened is None and names_several(startup.whole_config.device):
                devices = Devices(participation, startup.division, spawn)
                infrastructure.start_soon(machine.services.keep_running, devices)
            await _work(participation, punching, supervisor, build_services, job)
            machine.released.set()
            if lifecycle.starts_again:
                mark_restart(startup.membership.folder)  # before the control socket closes
            await control.answer_last()
            lifecycle.drained()
            infrastructure.cancel_scope.cancel()
    if participation is not None:
        _report_end(participation, aloud=opened is None, job=job)
    return lifecycle.starts_again


async def _display(participation: Participation, job: Job | None, brief: Brief | None) -> None:
    if brief is not None:
        await brief.show(participation, has_job=job is not None)
    elif sys.stdout.isatty():
        await terminal.show(participation, stays=job is None or not job.exits)


def _report_end(participation: Participation, *, aloud: bool, job: Job | None = None) -> None:
    """Say what is stored. Raises NodeError if the node has failed or lost state."""
    machine = participation.machine
    if machine.fatal is not None:
        raise machine.fatal
    if machine.lifecycle.starts_again:
        for name, reason in participation.checkpoints.unsaved.items():
            log.error("%s could not be written before the restart: %s", name, reason)
    elif aloud:
        participation.checkpoints.require_written()
        line = complete_hints(terminal.checkpoint_line(participation))
        log.info("stopped: %s", line, extra=logs.DETAIL if job else logs.DISPLAY)
        if job:
            job.stored = line.partition("; ")[0]


async def _start_http(
    participation: Participation, commands: Mapping[str, Handler], nursery: trio.Nursery
) -> None:
    config = participation.machine.config
    if config.http_listen:
        await nursery.start(_serve_http, participation)
    if config.page:
        from murmura.node.daemon.monitoring.control_page import serve_page

        await nursery.start(serve_page, participation, commands)


async def _serve_http(
    participation: Participation, *, task_status: Any = trio.TASK_STATUS_IGNORED
) -> None:
    # Imported lazily: it costs 13 MB.
    from murmura.node.daemon.monitoring.http_server import open_server

    async with open_server(participation) as server:
        participation.machine.http = server
        await server.run(task_status=task_status)


def _say_ready(participation: Participation, supervisor: Supervisor, *, aloud: bool) -> None:
    """Print the invite before READY, so that it is there for anything waiting on READY."""
    machine = participation.machine
    machine.lifecycle.started()
    begins = participation.membership.first or bool(machine.config.run)
    if aloud and begins and participation.membership.run_key:
        # stdout may be a log, so only `murmura invite` prints a secret invite.
        hint = complete_hints("`murmura invite` prints its invite")
        log.info("the run is private; %s", hint, extra=logs.NO_DISPLAY)  # see `terminal.show`
    elif aloud and begins:
        invite = participation.membership.invite(machine.host.addresses())
        command = participation.join_command()
        # The invite is this command's only result, so it goes to stdout.
        with suppress(OSError):  # the terminal may be closed: a pause starts this program again
            sys.stdout.write(f"{command.text(invite.to_text())}\n")
            sys.stdout.flush()
        if command.note:
            log.info("to join: %s", command.note, extra=logs.NO_DISPLAY)  # see `terminal.show`
        if not invite.addresses:
            log.warning(
                "this invite names no address: peers cannot join while this machine has no network"
            )
    log.info(
        "ready: peer_id=%s socket=%s after_s=%.2f descriptors_max=%d",
        participation.peer_id,
        machine.paths.socket,
        process_age_s(),
        machine.descriptors_max,
    )
    supervisor.ready()


async def _work(
    participation: Participation,
    punching: Punching,
    supervisor: Supervisor,
    build: BuildServices,
    job: Job | None,
) -> None:
    """Run the services until the node is asked to leave, then let them drain."""
    machine = participation.machine
    is_unattended = job is not None and job.exits and not sys.stdout.isatty()
    async with trio.open_nursery() as services:
        for service in permanent_services(participation, punching, is_unattended=is_unattended):
            services.start_soon(machine.services.keep_running, service)
        services.start_soon(follow_amendments, participation)
        services.start_soon(skip_if_unfit, participation)
        services.start_soon(_confirm_join_by_training, participation)
        if not machine.pausing.embedded:
            services.start_soon(keep_awake, participation.must_stay_awake)
        starter = TrainingStarter(participation, services, build)
        services.start_soon(machine.services.keep_running, starter)
        if job is not None:
            services.start_soon(job.run, participation, partial(_has_queue, participation))
        await machine.lifecycle.drain_asked.wait()
        participation.had_finished = bool(participation.progress().finished)
        await _drain(participation, supervisor)
        devices = machine.services.find(Devices)
        of_devices = devices.unstored if devices else tuple
        if await wait_until_stored(machine, participation.checkpoints, of_devices):
            await _drain(participation, supervisor)  # the last attempt, which settles what is lost
        participation.had_finished |= bool(participation.progress().finished)
        if participation.farewell.is_awaited and not machine.lifecycle.starts_again:
            failure = machine.fatal or (job.failure if job else None)
            await participation.farewell.give(last_status(participation, failure))
        services.cancel_scope.cancel()


def _has_queue(participation: Participation) -> bool:
    team = participation.machine.services.find(TeamService)
    return team is not None and team.has_queue


async def _drain(participation: Participation, supervisor: Supervisor) -> None:
    machine = participation.machine
    if not machine.lifecycle.starts_again:
        supervisor.stopping(machine.lifecycle.drain_s)
        if warning := stop_warning(participation):
            log.warning("%s", warning)
    began_s = trio.current_time()
    # Members accept an expert only from the host that the DHT lists, so its records go last.
    await machine.services.drain(
        machine.lifecycle.drain_s, machine.overtime.wait, last=machine.network.services
    )
    if (devices := machine.services.find(Devices)) is not None:
        await devices.wait_for_exits(supervisor.extend)
    log.info("drained: after_s=%.2f", trio.current_time() - began_s)


async def _cancel_when_leaving(lifecycle: NodeLifecycle, scope: trio.CancelScope) -> None:
    await lifecycle.leave_asked.wait()
    scope.cancel()

"""The composition root: a node's components, their startup order, and shutdown.

Startup is local and fast: lock, identity, transport, control socket, READY. Importing torch, peer
discovery and training come afterwards. Services drain while their dependencies are still running.

    infrastructure nursery      control socket, transport, DHT, calls, heartbeat, signals
      services nursery          joining, then what `node.assembly.training.build_services` returns
"""

from __future__ import annotations

import logging
import os
import random
import signal
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, NoReturn, TypeAlias

import trio

from murmura.node.amendments.store import Store
from murmura.node.amendments.text import with_amended_text
from murmura.node.assembly import terminal
from murmura.node.assembly.amendments import follow_amendments
from murmura.node.assembly.commands import command_table
from murmura.node.assembly.connections import Connections
from murmura.node.assembly.crediting import Crediting
from murmura.node.assembly.disclosure import disclose
from murmura.node.assembly.heartbeat import beat, watch_health
from murmura.node.assembly.joining import Joining
from murmura.node.assembly.names import Names
from murmura.node.assembly.network import Network, open_network
from murmura.node.assembly.node import Node
from murmura.node.assembly.public import serve_public
from murmura.node.assembly.punching import Punching
from murmura.node.assembly.reaching import Reaching
from murmura.node.assembly.recording import Recording
from murmura.node.assembly.restart import wait_until_stored
from murmura.node.assembly.sharing import stop_warning
from murmura.node.assembly.starter import BuildServices, TrainingStarter
from murmura.node.assembly.timekeeping import Timekeeping
from murmura.node.assembly.training import build_services
from murmura.node.control.server import ControlServer, listen
from murmura.node.errors import NodeError
from murmura.node.history.event_file import require_tensorboard
from murmura.node.host import logs
from murmura.node.host.clock import WallClock
from murmura.node.host.config import Effective, NodeConfig
from murmura.node.host.files import exclusive, kept_from_cleaners, write_atomically
from murmura.node.host.hints import complete_hints
from murmura.node.host.identity import Identity
from murmura.node.host.limits import MemoryLimit, cap_library_threads, raise_descriptor_limit
from murmura.node.host.paths import Paths
from murmura.node.host.systemd import Supervisor
from murmura.node.lifecycle.notices import Notices, cloud_of
from murmura.node.lifecycle.overtime import Overtime
from murmura.node.lifecycle.pausing import PausingService
from murmura.node.lifecycle.state import NodeLifecycle
from murmura.node.p2pd.relay import Relay
from murmura.node.run.checkpoints import Checkpoints
from murmura.node.run.file import data_place, memory_max_bytes, written_pattern
from murmura.node.run.join_command import join_command
from murmura.node.run.last_flags import keep_flags, restored_flags
from murmura.node.run.last_run import RESTARTED, keep_last_run
from murmura.node.run.membership import Membership, resolve
from murmura.node.run.room import Room
from murmura.node.security.allowlist import Allowlist
from murmura.node.security.banning import Banning
from murmura.node.security.peer_filter import FilteredDirectory, FilteredHost
from murmura.node.services import ServiceGroup
from murmura.protocols.amendments.amendment import Access
from murmura.protocols.ids import PeerID
from murmura.protocols.notices import ADDRESS
from murmura.protocols.replies import Hello
from murmura.protocols.run import RunSpec
from murmura.swarm.calls import Caller, Guard, Rates
from murmura.swarm.calls.pauses import CallPauses
from murmura.swarm.system.calls import be_nice
from murmura.swarm.system.readings import process_age_s
from murmura.swarm.system.tether import end_tethered

log = logging.getLogger(__name__)

OpenNetwork: TypeAlias = Callable[
    [NodeConfig, Paths, Identity, random.Random], AbstractAsyncContextManager[Network]
]


_ECHO_S: Final = 0.5
"""`timeout` signals its child and then its process group, so one request can arrive twice."""
_OF_ONE_START: Final = frozenset({"--new-epoch", "--new-swarm", "--start-over"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Startup:
    """State resolved before the event loop starts."""

    effective: Effective
    identity: Identity
    membership: Membership
    descriptors_max: int
    new_epoch: bool = False
    data_place: str = ""
    access: Access = field(default_factory=Access)


def run_daemon(effective: Effective, *, new_epoch: bool = False) -> None:
    """Run a node until it has drained and stopped. Raises NodeError for user-fixable errors.

    A node that drained in order to pause re-executes its program in this process.
    """
    config = effective.config
    interactive = terminal.replaces_log(effective)
    if interactive:
        logs.set_up_terminal()
    else:
        logs.set_up(level=config.log_level, style=config.log_format)
    be_nice(config.nice)
    cap_library_threads(config.compute_threads)
    with prepared(effective, new_epoch=new_epoch) as startup:
        if interactive:  # only now does this node own the state directory
            logs.add_file(effective.paths.log)
            log.info("log file: %s", effective.paths.log, extra=logs.DISPLAY)
        keep_last_run(config, effective.paths, startup.membership.run_id)
        keep_flags(effective, startup.membership.run_id)
        if flags := restored_flags(effective):
            log.info("resuming with the flags of the last start: %s", flags, extra=logs.DISPLAY)
        try:
            pauses = trio.run(serve, startup)
        except BaseExceptionGroup as group:
            raise what_a_person_can_fix(group) from group
    if pauses:
        os.environ[RESTARTED] = str(startup.membership.run_id)
        _start_again()


def _start_again() -> NoReturn:
    """Re-execute the original command line, without the flags that apply to one start only."""
    logs.flush_all()
    arguments = [word for word in sys.orig_argv[1:] if word not in _OF_ONE_START]
    end_tethered()
    os.execv(sys.executable, [sys.orig_argv[0], *arguments])


@contextmanager
def prepared(
    effective: Effective, *, run: RunSpec | None = None, new_epoch: bool = False
) -> Iterator[Startup]:
    """Create directories, lock, load identity and run; unlink the socket on exit. Raises NodeError."""
    config = effective.config
    paths = effective.paths
    if config.tensorboard_dir:
        require_tensorboard()
    paths.prepare()
    with exclusive(paths.lock), kept_from_cleaners(paths.state_dir, paths.runtime_dir):
        identity = Identity.load_or_create(paths.identity)
        write_atomically(paths.socket_note, os.fsencode(paths.socket))
        try:
            startup = Startup(
                effective=effective,
                identity=identity,
                membership=resolve(config, paths, identity.peer_id, run=run),
                descriptors_max=raise_descriptor_limit(),
                new_epoch=new_epoch,
                data_place=data_place(config) or written_pattern(config),
            )
            yield _amended(startup)
        finally:
            paths.socket.unlink(missing_ok=True)
            paths.socket_note.unlink(missing_ok=True)


def _amended(startup: Startup) -> Startup:
    """Apply the run's stored amendments. Raises NodeError."""
    membership = startup.membership
    effective = startup.effective
    if membership.spec is None or not membership.spec.security.owner_key:
        return startup
    store = Store(membership.folder, membership.spec)
    store.enter_scheduled()
    membership.amend(store.active().run)
    effective = replace(effective, config=with_amended_text(effective.config, store))
    return replace(startup, effective=effective, access=store.newest().access)


async def serve(
    startup: Startup,
    *,
    connect: OpenNetwork = open_network,
    build_services: BuildServices = build_services,
    supervisor: Supervisor | None = None,
    opened: Callable[[Node], None] | None = None,
) -> bool:
    """Run the node from startup to shutdown. Return True if it stopped only to pause.

    Args:
      opened: called with the node before READY. For embedding: leaves signals and stdout alone.
      connect: opens the transport and the DHT; tests pass in-memory ones.
      build_services: called in a thread once the run is known; it may load torch.
    """
    supervisor = supervisor or Supervisor()
    config = startup.effective.config
    paths = startup.effective.paths
    lifecycle = NodeLifecycle(
        isolated_after_s=config.isolated_after_s,
        first=startup.membership.first,
        drain_s=config.drain_s,
    )
    overtime = Overtime(config.stall_timeout_s, supervisor.extend)
    node: Node | None = None
    async with trio.open_nursery() as infrastructure:
        if opened is None:
            await infrastructure.start(watch_signals, lifecycle, config.drain_s, overtime.wait)
        infrastructure.start_soon(_cancel_when_leaving, lifecycle, infrastructure.cancel_scope)
        rng = random.Random()  # jitter only, never for values that peers must agree on
        async with (
            listen(paths.socket) as listener,
            connect(config, paths, startup.identity, rng) as network,
        ):
            node = assemble(startup, lifecycle, network, rng)
            node.overtime = overtime
            punching = Punching(node)
            await serve_public(node, punching)
            await node.relay.start()
            control = ControlServer(command_table(node))
            infrastructure.start_soon(control.serve_at, paths.socket, listener)
            await infrastructure.start(node.caller.run)
            infrastructure.start_soon(node.lag.run)
            infrastructure.start_soon(beat, node, supervisor)
            infrastructure.start_soon(watch_health, node)
            if config.http_listen:
                await infrastructure.start(_serve_http, node)
            if opened is not None:
                node.pausing.embedded = True
                opened(node)
            else:
                infrastructure.start_soon(disclose, node, startup.effective)
            _say_ready(node, supervisor, aloud=opened is None)
            if opened is None and sys.stdout.isatty():
                infrastructure.start_soon(terminal.show, node)
            await _work(node, punching, supervisor, build_services)
            node.released.set()
            await control.answer_last()
            lifecycle.drained()
            infrastructure.cancel_scope.cancel()
    if node is not None and node.fatal is not None:
        raise node.fatal
    if node is not None and opened is None and not lifecycle.starts_again:
        node.checkpoints.require_written()
        log.info("stopped: %s", complete_hints(terminal.checkpoint_line(node)), extra=logs.DISPLAY)
    elif node is not None and lifecycle.starts_again:
        for name, reason in node.checkpoints.unsaved.items():
            log.error("%s could not be written before the restart: %s", name, reason)
    return lifecycle.starts_again


async def _serve_http(node: Node, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
    # Imported lazily: it costs 13 MB.
    from murmura.node.assembly.http_server import open_server

    async with open_server(node) as server:
        node.http = server
        await server.run(task_status=task_status)


def assemble(
    startup: Startup, lifecycle: NodeLifecycle, network: Network, rng: random.Random
) -> Node:
    config = startup.effective.config
    membership = startup.membership
    guard = Guard()
    rates = Rates(
        upload_bytes_per_s=_bytes_per_s(config.upload_mbit_s),
        download_bytes_per_s=_bytes_per_s(config.download_mbit_s),
    )
    call_pauses = CallPauses()
    state_dir = startup.effective.paths.state_dir
    room = Room(membership.folder, runs=membership.folder.parent)
    checkpoints = Checkpoints(config, membership.folder, membership.run_id, room)
    store = checkpoints.results.store_small
    banning = Banning(state_dir, network.host, network.unix_s, partial(store, "the list of bans"))
    not_banned = FilteredHost(network.host, banning.is_banned)
    allowlist = Allowlist(membership, startup.identity, not_banned, guard, rates)
    allowlist.access = startup.access

    def is_unheard(peer: PeerID) -> bool:
        return banning.is_banned(peer) or allowlist.refuses(peer)

    network = replace(
        network,
        host=FilteredHost(network.host, is_unheard),
        directory=FilteredDirectory(network.directory, is_unheard),
    )
    node = Node(
        config=config,
        paths=startup.effective.paths,
        signer=startup.identity,
        membership=membership,
        network=network,
        guard=guard,
        rates=rates,
        call_pauses=call_pauses,
        caller=Caller(
            network.host,
            hello=Hello(run=membership.run_id),
            run_key=membership.run_key,
            guard=guard,
            rates=rates,
            call_pauses=call_pauses,
        ),
        relay=Relay(
            network.host,
            direct_peers=network.direct_peers,
            guard=guard,
            rates=rates,
            relays=config.relay,
        ),
        lifecycle=lifecycle,
        rng=rng,
        services=ServiceGroup(rng),
        checkpoints=checkpoints,
        pausing=PausingService(config, state_dir, lifecycle, partial(store, "the pause setting")),
        banning=banning,
        allowlist=allowlist,
        memory=MemoryLimit(memory_max_bytes(config)),
        descriptors_max=startup.descriptors_max,
        new_epoch=startup.new_epoch,
        data_place=startup.data_place,
        clock=WallClock(network.unix_s, trio.current_time),
        started_unix_s=network.unix_s(),
        started_s=trio.current_time(),
    )
    if membership.spec is not None:
        node.run_known.set()
    return node


def _bytes_per_s(mbit_s: float | None) -> float | None:
    return None if mbit_s is None else mbit_s * 1e6 / 8


def _say_ready(node: Node, supervisor: Supervisor, *, aloud: bool) -> None:
    """Print the invite before READY, so that it is there for anything waiting on READY."""
    node.lifecycle.started()
    begins = node.membership.first or bool(node.config.run)
    if aloud and begins and not node.membership.run_key:
        invite = node.membership.invite(node.host.addresses())
        command = join_command(node.membership, node.config, node.data_place)
        # The invite is this command's only result, so it goes to stdout. A private run's invite is secret
        # and stdout may be a log, so only `murmura invite` prints that one.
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
        node.peer_id,
        node.paths.socket,
        process_age_s(),
        node.descriptors_max,
    )
    supervisor.ready()


async def _work(
    node: Node, punching: Punching, supervisor: Supervisor, build: BuildServices
) -> None:
    """Run the services until the node is asked to leave, then let them drain."""
    async with trio.open_nursery() as services:
        for service in (
            *node.network.services,
            node.pausing,
            node.banning,
            node.allowlist,
            Joining(node),
            Names(node),
            Crediting(node),
            Recording(node),
            Reaching(node),
            punching,
            Connections(node),
            Timekeeping(node),
            node.checkpoints,
        ):
            services.start_soon(node.services.keep_running, service)
        if (cloud := cloud_of(node.config)) is not None and not node.pausing.embedded:
            address = node.config.notices_address or ADDRESS
            services.start_soon(
                node.services.keep_running,
                Notices(
                    cloud, node.lifecycle, address=address, guessed=node.config.notices == "auto"
                ),
            )
        services.start_soon(follow_amendments, node)
        starter = TrainingStarter(node, services, build)
        services.start_soon(node.services.keep_running, starter)
        await node.lifecycle.drain_asked.wait()
        await _drain(node, supervisor)
        if await wait_until_stored(node):
            await _drain(node, supervisor)  # the last attempt, which settles what is lost
        node.had_finished = bool(node.progress().finished)
        services.cancel_scope.cancel()


async def _drain(node: Node, supervisor: Supervisor) -> None:
    if not node.lifecycle.starts_again:
        supervisor.stopping(node.lifecycle.drain_s)
        if warning := stop_warning(node):
            log.warning("%s", warning)
    began_s = trio.current_time()
    await node.services.drain(node.lifecycle.drain_s, node.overtime.wait)
    log.info("drained: after_s=%.2f", trio.current_time() - began_s)


async def watch_signals(
    lifecycle: NodeLifecycle,
    drain_s: float,
    wait: Callable[[float], Awaitable[None]] = trio.sleep,
    *,
    task_status: Any = trio.TASK_STATUS_IGNORED,
) -> None:
    """Drain on the first SIGTERM or SIGINT, and exit immediately on the second.

    A signal during a drain started by a notice or a command caps the remaining time at `drain_s`,
    all that the sender (kubelet, systemd) allows. `wait` measures that time and may extend it.

    SIGHUP from a closed terminal only ever drains, as it often arrives twice. nohup is respected.
    """
    numbers = [signal.SIGTERM, signal.SIGINT]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        numbers.append(signal.SIGHUP)
    first: tuple[int, float] | None = None
    async with trio.open_nursery() as nursery:
        with trio.open_signal_receiver(*numbers) as received:
            task_status.started()
            async for number in received:
                name = signal.Signals(number).name
                if not lifecycle.drain_asked.is_set() or lifecycle.starts_again:
                    lifecycle.drain(name, drain_s)
                elif number == signal.SIGHUP:
                    continue
                elif first is not None:
                    if number != first[0] or trio.current_time() > first[1] + _ECHO_S:
                        lifecycle.leave(f"{name} again")
                else:
                    log.info("%s: %g s are left", name, drain_s)
                    nursery.start_soon(_leave_after, lifecycle, drain_s, name, wait)
                first = first or (number, trio.current_time())


async def _leave_after(
    lifecycle: NodeLifecycle, seconds: float, name: str, wait: Callable[[float], Awaitable[None]]
) -> None:
    await wait(seconds)
    lifecycle.leave(f"{name} {seconds:g} s ago")


async def _cancel_when_leaving(lifecycle: NodeLifecycle, scope: trio.CancelScope) -> None:
    await lifecycle.leave_asked.wait()
    scope.cancel()


def what_a_person_can_fix(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first NodeError in the group, or the whole group for a bug's full traceback."""
    found = group.split(NodeError)[0]
    while isinstance(found, BaseExceptionGroup):
        found = found.exceptions[0]  # type: ignore[assignment]
    return found if isinstance(found, NodeError) else group

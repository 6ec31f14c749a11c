"""Runs a single p2pd process. node.machine.p2pd.host handles restarts."""

from __future__ import annotations

import json
import logging
import os
import signal
import subprocess
from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from murmura.node.errors import ConfigError, NodeError
from murmura.node.machine.host.paths import make_private_dir
from murmura.node.machine.p2pd.addresses import check_can_listen
from murmura.node.machine.p2pd.binary import find_p2pd
from murmura.node.machine.p2pd.client import ControlClient, P2pdGoneError
from murmura.node.machine.p2pd.memory import DEFAULT_BYTES_MAX, collector_environment
from murmura.protocols.ids import PeerID
from murmura.swarm.runtime.system.calls import SOCKET_PATH_BYTES_MAX
from murmura.swarm.runtime.system.tether import tethered_group

log = logging.getLogger(__name__)

_STOP_S_MAX: Final = 2.0
"""Grace period before p2pd is killed. It normally exits in milliseconds."""
_POLL_S: Final = 0.02
_LINES_KEPT: Final = 30
_LINE_BYTES_MAX: Final = 8192
_LINES_PER_MINUTE_MAX: Final = 60


@dataclass(frozen=True, slots=True, kw_only=True)
class P2pdOptions:
    """The node's network configuration."""

    identity_path: Path
    """See node.machine.host.identity; p2pd reads the file itself."""
    runtime_dir: Path
    """Holds the two sockets; created 0700. Keep it short: a socket path has about 100 bytes."""
    listen: Sequence[str] = ("/ip4/0.0.0.0/tcp/0",)
    announce: Sequence[str] = ()
    """Addresses announced instead of those that p2pd detects, for port forwarding."""
    metrics_listen: str = ""
    """`host:port` for p2pd's metrics and profiler; empty disables them."""
    relay: bool = True
    """Reach others, and be reached, through relays."""
    relay_service: bool = False
    """Relay for others."""
    trusted_relays: Sequence[str] = ()
    """Relays to be reachable through when this node is behind a NAT."""
    autonat: bool = True
    """Ask peers to dial back, to learn whether we are reachable."""
    routes: bool = True
    """Take part in peer routing and pubsub, which would link the runs of a standalone relay."""
    connections_low: int = 256
    connections_high: int = 512
    """Above this, p2pd closes the least useful connections down to the low watermark."""
    memory_max_bytes: int = DEFAULT_BYTES_MAX
    """Above this resident memory, p2pd is killed and restarted."""
    start_s_max: float = 60.0
    """An upper bound for loaded machines. Readiness is detected as soon as it occurs."""

    @property
    def control_path(self) -> Path:
        return self.runtime_dir / "p2pd.sock"

    @property
    def streams_path(self) -> Path:
        return self.runtime_dir / "streams.sock"

    def check(self) -> None:
        """Validate the directory and paths before starting. Raises NodeError with a hint."""
        make_private_dir(self.runtime_dir, "--runtime-dir")
        longest = os.fsencode(self.streams_path.absolute())
        if len(longest) > SOCKET_PATH_BYTES_MAX:
            raise ConfigError(
                f"the socket path {self.streams_path} has {len(longest)} bytes,"
                f" more than {SOCKET_PATH_BYTES_MAX}",
                hint="choose a shorter path with --runtime-dir",
            )


class P2pdStartError(NodeError):
    """p2pd failed to start. The message includes its last log lines."""

    retryable = True


class P2pdProcess:
    """A running p2pd, ready for requests."""

    def __init__(self, child: trio.Process) -> None:
        self._child = child
        self._lines: deque[str] = deque(maxlen=_LINES_KEPT)
        self._logged = _LogBudget()
        self._log_read = trio.Event()

    @property
    def pid(self) -> int:
        return self._child.pid

    async def exited(self) -> int:
        """Wait for its end and return the exit code, negative for a signal."""
        return await self._child.wait()

    def last_lines(self) -> str:
        """Return the last log lines, escaped."""
        return " | ".join(list(self._lines)[-5:]) or "no output"

    async def wait_ready(self, client: ControlClient, start_s_max: float) -> PeerID:
        """Wait until it answers on its control socket. Raises P2pdStartError when it ends or takes too long."""
        with trio.move_on_after(start_s_max):
            while self._child.poll() is None:
                try:
                    peer, _ = await client.identify()
                    self._lines.clear()  # startup output does not explain a later exit
                    return peer
                except P2pdGoneError:
                    await trio.sleep(_POLL_S)
            await self._log_read.wait()  # its last output may still be in the pipe
            raise P2pdStartError(f"p2pd ended with code {self._child.poll()}: {self.last_lines()}")
        raise P2pdStartError(f"p2pd did not answer within {start_s_max:g} s: {self.last_lines()}")

    async def read_log(self) -> None:
        """Forward p2pd's output to our log until it exits."""
        assert self._child.stdout is not None
        pending = b""
        async with self._child.stdout as pipe:
            async for chunk in pipe:
                *lines, pending = (pending + chunk).split(b"\n")
                pending = pending[-_LINE_BYTES_MAX:]
                for line in lines:
                    self._log_line(line[:_LINE_BYTES_MAX])
        self._log_read.set()

    def _log_line(self, raw: bytes) -> None:
        level, text = _parse_log_line(raw)
        if not text:
            return
        self._lines.append(text)
        if level > logging.DEBUG and not self._logged.spend():
            level = logging.DEBUG
        log.log(level, "p2pd: %s", text)

    def kill(self) -> None:
        """End it at once; `exited` returns then."""
        self._child.kill()

    async def stop(self) -> None:
        """Terminate p2pd, then kill it. Shielded from cancellation, so that no process leaks."""
        with trio.CancelScope(shield=True):
            if self._child.poll() is None:
                self._child.send_signal(signal.SIGTERM)
                with trio.move_on_after(_STOP_S_MAX):
                    await self.exited()
            if self._child.poll() is None:
                self._child.kill()
                await self.exited()


@asynccontextmanager
async def running_p2pd(options: P2pdOptions, nursery: trio.Nursery) -> AsyncIterator[P2pdProcess]:
    """Start p2pd, yield it immediately (see `wait_ready`), and stop it when the block ends.

    Args:
      nursery: runs the task that reads p2pd's output until it exits.
    Raises:
      NodeError: a port is in use, or p2pd is missing or fails to start.
    """
    for address in options.listen:
        check_can_listen(address)
    if options.metrics_listen:
        host, _, port = options.metrics_listen.rpartition(":")
        family = "ip6" if host.startswith("[") else "ip4"
        check_can_listen(
            f"/{family}/{host.strip('[]')}/tcp/{port}", setting="--transport-metrics-listen"
        )
    options.control_path.unlink(missing_ok=True)  # p2pd refuses to bind to what a dead one left
    process = P2pdProcess(await _spawn(options))
    nursery.start_soon(process.read_log)
    try:
        yield process
    finally:
        await process.stop()


async def _spawn(options: P2pdOptions) -> trio.Process:
    environment = os.environ | {"GOLOG_LOG_LEVEL": "warn", "GOLOG_LOG_FMT": "json"}
    environment |= collector_environment(options.memory_max_bytes)
    try:
        return await trio.lowlevel.open_process(
            [str(find_p2pd()), *_arguments(options)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
            process_group=tethered_group(),
        )
    except OSError as error:
        raise P2pdStartError(f"p2pd could not be started: {error}") from error


def _arguments(options: P2pdOptions) -> list[str]:
    flags = {
        "listen": f"/unix{options.control_path.absolute()}",
        "id": str(options.identity_path),
        "hostAddrs": ",".join(options.listen),
        "announceAddrs": ",".join(options.announce),
        "metricsAddr": options.metrics_listen,
        "trustedRelays": ",".join(options.trusted_relays),
        "relay": options.relay,
        "relayService": options.relay_service,
        "autoRelay": bool(options.trusted_relays),
        # Every release prefers Noise. Go's TLS stack would only add to what non-members can reach.
        "tls": False,
        "autonat": options.autonat,
        # Peer routing: without libp2p's Kademlia, a peer known only by its PeerID cannot be dialled,
        # and each node would know only the peers that it has met itself.
        "dhtServer": options.routes,
        "connManager": True,
        "connLo": options.connections_low,
        "connHi": options.connections_high,
        "pubsub": options.routes,
        "pubsubRouter": "gossipsub",
    }
    return [
        f"-{name}={str(value).lower() if isinstance(value, bool) else value}"
        for name, value in flags.items()
        if value != ""
    ]


class _LogBudget:
    """Limits the log lines per minute, since peers can make p2pd log."""

    def __init__(self) -> None:
        self._minute = -1
        self._spent = 0

    def spend(self) -> bool:
        minute = int(trio.current_time() // 60)
        if minute != self._minute:
            self._minute = minute
            self._spent = 0
        self._spent += 1
        return self._spent <= _LINES_PER_MINUTE_MAX


def _parse_log_line(raw: bytes) -> tuple[int, str]:
    """Return level and text. p2pd writes JSON lines, and plain ones while it starts and when it dies."""
    levels = {
        "debug": logging.DEBUG,
        "info": logging.DEBUG,
        "warn": logging.DEBUG,  # routine on an open network: failed dials, odd estimates
        "error": logging.WARNING,
    }
    text = raw.decode("utf-8", "replace").strip()
    try:
        record = json.loads(text)
    except ValueError:
        return logging.DEBUG, ascii(text)[1:-1]
    if not isinstance(record, dict):
        return logging.DEBUG, ascii(text)[1:-1]
    said = f"{record.get('logger')}: {record.get('msg')}"
    if record.get("error"):
        said += f": {record['error']}"
    return levels.get(str(record.get("level")), logging.WARNING), ascii(said)[1:-1]

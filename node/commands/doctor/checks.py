"""Checks for anything that could keep a node from working here, and reports all problems at once."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from murmura.node.commands.doctor.finding import Finding
from murmura.node.commands.doctor.from_outside import from_outside
from murmura.node.commands.doctor.gpu import device_choice, find_gpus, verify_gpus, verify_mps
from murmura.node.commands.doctor.reachability import (
    connected_addresses,
    dials,
    of_running,
    running_node,
    second_time,
)
from murmura.node.commands.doctor.transport import startable_p2pd
from murmura.node.errors import ConfigError, NodeError, file_error
from murmura.node.machine.host.build import build_id
from murmura.node.machine.host.config import EffectiveSettings, NodeConfig, flag_name
from murmura.node.machine.host.container import cores_available, memory_limit_bytes
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.http_address import parse_address
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.limits import raise_descriptor_limit
from murmura.node.machine.host.paths import Paths
from murmura.node.machine.p2pd.addresses import check_can_listen
from murmura.node.stored.forecast.memory import check_fits, forecasts, memory_free_bytes
from murmura.node.stored.run.disk import checkpoint_bytes
from murmura.node.stored.run.membership import Membership, resolve
from murmura.node.stored.run_file.reading import check_data, check_node_options, options_of
from murmura.protocols.network.addresses import is_loopback
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import size_text
from murmura.protocols.status.node import NodeStatus
from murmura.protocols.wire.replies import SOFTWARE_VERSION
from murmura.swarm.runtime.hosting.device_names import MPS, device_names
from murmura.swarm.runtime.system.readings import available_memory_bytes

DESCRIPTORS_MIN: Final = 2048
"""768 peer streams, as many to p2pd, and headroom."""
MEMORY_MIN_BYTES: Final = 1 << 30
"""An idle node takes about a third of it; training the smallest useful stage the rest."""
DISK_FREE_MIN_BYTES: Final = 1 << 30
_PACKAGES: Final = ("torch", "trio", "hivemind", "cryptography", "msgpack")
_WRITTEN_BYTES: Final = 1 << 20


def examine(effective: EffectiveSettings) -> Iterator[Finding]:
    """Yield one finding per check. Starts no node, but creates the directories like `murmura run`."""
    config = effective.config
    paths = effective.paths
    yield _try("folders", lambda: f"state in {paths.state_dir}", paths.prepare)
    yield _try("disk", lambda: "writable", lambda: _write_something(paths.state_dir))
    yield _try("processes", lambda: "can be started", _start_something)
    yield _try("identity", lambda: _identity(effective))
    yield _try("transport", lambda: str(startable_p2pd()))
    yield _try("torch", _torch)
    yield from _devices(config.device)
    yield _versions()
    status = running_node(paths)
    if status is not None:
        yield from of_running(status)  # the node itself holds its ports
        yield from from_outside(status)
    else:
        yield from _ports(config)
    yield _network(config.listen)
    yield _descriptors()
    yield _memory()
    try:
        membership = resolve(config, paths) if config.run or config.join else None
    except NodeError as error:
        membership = None
        yield Finding("run", False, error.reason, error.hint)
    spec = membership.spec if membership is not None else None
    yield _disk(config, paths, spec)
    if membership is not None:
        yield _try("run", lambda: _run(membership, config))
        yield from _of_run(spec, config)
    yield from _peers(config, membership, status)


def _try(name: str, say: Callable[[], str], check: Callable[[], object] = lambda: None) -> Finding:
    try:
        check()
        return Finding(name, True, say())
    except NodeError as error:
        return Finding(name, False, error.reason, error.hint)


def _identity(effective: EffectiveSettings) -> str:
    path = effective.paths.identity
    if not path.exists():
        return "none yet; created on first start"
    return str(Identity.load(path).peer_id)


def _torch() -> str:
    if importlib.util.find_spec("torch") is None:
        raise ConfigError("torch is not installed", "`pip install torch`")
    return "installed"


def _devices(setting: str) -> Iterator[Finding]:
    if setting == MPS:
        yield from verify_mps()
        return
    gpus = []
    if "cpu" in device_names(setting):
        yield Finding("gpu", True, "not checked: the setting `device` selects the CPU")
    else:
        yield find_gpus()
        yield from (gpus := verify_gpus())
    yield from device_choice(setting, gpus)


def _ports(config: NodeConfig) -> Iterator[Finding]:
    """Try every port that the node would take."""
    wanted = [(f"listen {address}", address, "--listen") for address in config.listen]
    for name in ("http_listen", "transport_metrics_listen"):
        text = getattr(config, name)
        if text:
            address = parse_address(text)
            family = "ip6" if ":" in address.host else "ip4"
            multiaddr = f"/{family}/{address.host}/tcp/{address.port}"
            wanted.append((name, multiaddr, f"`murmura run {flag_name(name)}`"))
    for name, multiaddr, setting in wanted:
        check = partial(check_can_listen, multiaddr, setting=setting)
        yield _try(name, lambda: "free", check)


def _run(membership: Membership, config: NodeConfig) -> str:
    if membership.spec is not None:
        check_node_options(membership.spec, options_of(config))
    return f"{membership.run_id.short}, {'private' if membership.run_key else 'public'}"


def _of_run(spec: RunSpec | None, config: NodeConfig) -> Iterator[Finding]:
    """Forecast the run's memory use on this machine, and look for its text."""
    if spec is None:
        yield Finding("data", True, "not known before the run is fetched")
        return
    room = memory_free_bytes(config)
    yield _try("memory for the run", lambda: check_fits(spec, config, spare_bytes=room))
    yield _try("data", lambda: check_data(spec, options_of(config).data))


def _peers(
    config: NodeConfig, membership: Membership | None, status: NodeStatus | None
) -> Iterator[Finding]:
    """Dial the invite's and the remembered peers, then query a responding or connected one."""
    answering = connected_addresses(status) if status is not None else []
    if membership is not None:
        for address, finding in dials(
            list(dict.fromkeys([*membership.addresses, *membership.remembered]))
        ):
            yield finding
            if finding.ok and address not in answering:
                answering.append(address)
    known_skew = status is not None and status["network"]["clock_skew_seconds"] is not None
    yield from second_time(answering, invite=config.join or None, compare_clock=not known_skew)


def _versions() -> Finding:
    """Report the relevant versions and any missing packages."""
    found = [f"murmura {SOFTWARE_VERSION} (build {build_id()})"]
    missing = []
    for name in _PACKAGES:
        try:
            found.append(f"{name} {importlib.metadata.version(name)}")
        except importlib.metadata.PackageNotFoundError:
            missing.append(name)
    if missing:
        return Finding(
            "versions",
            False,
            f"not installed: {', '.join(missing)}",
            f"`pip install {' '.join(missing)}`",
        )
    return Finding("versions", True, ", ".join(found))


def _disk(config: NodeConfig, paths: Paths, spec: RunSpec | None) -> Finding:
    """Compare free disk space with the checkpoints' needs: those kept, plus one being written."""
    free = shutil.disk_usage(paths.state_dir).free
    largest = max((part.memory_bytes for part in forecasts(spec)), default=0) if spec else 0
    wanted = max(DISK_FREE_MIN_BYTES, (config.checkpoints_kept + 1) * largest)
    hint = f"free disk space, lower `checkpoints_kept`, or use another disk with --state-dir; {size_text(wanted)} are needed"
    taken = sum(map(checkpoint_bytes, paths.state_dir.glob("runs/*")))
    said = f"{size_text(free)} are free"
    if taken:
        said += (
            f"; checkpoints take {size_text(taken)}, of which `murmura runs prune` may free some"
        )
    return Finding("disk space", free >= wanted, said, hint)


def _network(listen: Sequence[str]) -> Finding:
    """Ask the kernel for an outbound route, without sending a packet."""
    if all(map(is_loopback, listen)):
        return Finding("network", True, "this machine only")
    problem = ""
    for family, address in ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1")):
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect((address, 9))
                return Finding("network", True, f"reached from {probe.getsockname()[0]}")
        except OSError as error:
            problem = problem or str(error.strerror)
    hint = "without a network route this node can neither join peers nor accept them"
    return Finding("network", False, problem, hint)


def _write_something(folder: Path) -> None:
    """Write and delete as much data as an identity and a run need."""
    path = folder / ".doctor"
    try:
        write_atomically(path, bytes(_WRITTEN_BYTES))
    finally:
        path.unlink(missing_ok=True)


def _start_something() -> None:
    try:
        subprocess.run([sys.executable, "-I", "-S", "-c", ""], check=True, capture_output=True)
    except OSError as error:
        raise file_error(error, "no process can be started") from error


def _descriptors() -> Finding:
    limit = raise_descriptor_limit()
    hint = "raise it: `ulimit -Hn`, LimitNOFILE= in a unit"
    if limit < DESCRIPTORS_MIN:
        return Finding("open files", False, f"at most {limit}", hint)
    opened: list[int] = []
    try:
        opened.append(os.open(os.devnull, os.O_RDONLY))
        opened += [os.dup(opened[0]) for _ in range(DESCRIPTORS_MIN - 1)]
    except OSError as error:
        return Finding("open files", False, f"after {len(opened)}: {error.strerror}", hint)
    finally:
        for descriptor in opened:
            os.close(descriptor)
    return Finding("open files", True, f"at most {limit}")


def _memory() -> Finding:
    available = available_memory_bytes()
    available = min(available, memory_limit_bytes() or available)
    detail = f"{available >> 20} MB available, {cores_available()} CPU cores"
    return Finding("memory", available >= MEMORY_MIN_BYTES, detail, "close other programs")

"""Connects the ranks of a script to rank 0: by a Unix socket on one machine, and otherwise by TCP.

Rank 0 publishes its address and a token in the store of the process group. It listens only until
all ranks have shown that token.
"""

from __future__ import annotations

import datetime as dt
import json
import os
import secrets
import socket
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, TypeAlias

import torch.distributed as dist

from murmura.node.errors import ConfigError
from murmura.swarm.runtime.hosting.channel import Channel

_Address: TypeAlias = str | tuple[str, int]

_TOKEN_S: Final = 10.0
_DIAL_S: Final = 60.0
_TCP_OPTIONS: Final = {"TCP_NODELAY": 1, "TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 9}
"""A rank that waits notices a dead machine within two minutes."""
_meetings: Final = Counter[str]()
"""By process group: how often this process has attached."""


def connect(group: dist.ProcessGroup, timeout_s: float) -> dict[int, Channel]:
    """Return rank 0's channel to each other rank, or another rank's to rank 0.

    Raises ConfigError; and TimeoutError, DistStoreError or ChannelClosedError if a rank is missing.
    """
    _meetings[group.group_name] += 1
    store = group.get_group_store()
    key = f"murmura/{_meetings[group.group_name]}"
    if group.rank():
        store.wait([key], dt.timedelta(seconds=timeout_s))
        address, token = json.loads(store.get(key))
        return {0: _dial(address, token, group.rank())}
    token = secrets.token_hex()
    deadline_s = time.monotonic() + timeout_s
    with _listen_locally() if _is_one_machine() else _listen_on_network() as (listener, address):
        listener.listen(socket.SOMAXCONN)
        store.set(key, json.dumps([address, token]))
        try:
            channels = [_accept(listener, token, deadline_s) for _ in range(1, group.size())]
        finally:
            store.delete_key(key)  # a launcher's store outlives a restart of the ranks
    return {channel.receive()["rank"]: channel for channel in channels}


def _is_one_machine() -> bool:
    if local_ranks := os.environ.get("LOCAL_WORLD_SIZE"):
        return int(local_ranks) >= dist.get_world_size()
    return os.environ.get("MASTER_ADDR", "") in ("", "localhost", "127.0.0.1", "::1")


@contextmanager
def _listen_locally() -> Iterator[tuple[socket.socket, _Address]]:
    with (
        tempfile.TemporaryDirectory(prefix="murmura-") as folder,  # only this user can enter
        socket.socket(socket.AF_UNIX) as listener,
    ):
        listener.bind(path := f"{folder}/ranks")
        yield listener, path


@contextmanager
def _listen_on_network() -> Iterator[tuple[socket.socket, _Address]]:
    """Use all interfaces, as torch's store does: here the machine's name may resolve to loopback.

    The job's first rank names no host, because each rank has its own `MASTER_ADDR` for it.
    """
    has_both = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_both else socket.AF_INET
    host = socket.gethostname() if dist.get_rank() else ""
    with socket.create_server(("", 0), family=family, dualstack_ipv6=has_both) as listener:
        yield listener, (host, listener.getsockname()[1])


def _accept(listener: socket.socket, token: str, deadline_s: float) -> Channel:
    """Return the next connection that begins with the token."""
    while (remaining_s := deadline_s - time.monotonic()) > 0:
        listener.settimeout(remaining_s)
        with listener.accept()[0] as end, suppress(OSError):
            end.settimeout(_TOKEN_S)
            if secrets.compare_digest(end.recv(len(token)), token.encode()):
                return _channel(end)
    raise TimeoutError


def _dial(address: _Address, token: str, rank: int) -> Channel:
    try:
        if isinstance(address, str):
            hint = "on several machines, use torchrun, or set MASTER_ADDR to the address of rank 0"
            with socket.socket(socket.AF_UNIX) as end:
                end.connect(address)
                return _greet(end, token, rank)
        host = address[0] or os.environ.get("MASTER_ADDR", "localhost")
        hint = f"the job's machines must reach {host} on any TCP port, as for gloo and NCCL"
        with socket.create_connection((host, address[1]), _DIAL_S) as end:
            return _greet(end, token, rank)
    except OSError as error:
        raise ConfigError(f"rank {rank} cannot reach rank 0: {error}", hint) from error


def _greet(end: socket.socket, token: str, rank: int) -> Channel:
    end.sendall(token.encode())
    channel = _channel(end)
    channel.send("hello", rank=rank)
    return channel


def _channel(end: socket.socket) -> Channel:
    if end.family != socket.AF_UNIX:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TCP_OPTIONS.items():
            if hasattr(socket, name):
                end.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    return Channel(end)

"""Applies a node's download rate and monthly allowance to what it downloads from the Hub."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.paths import make_private_dir
from murmura.node.machine.lifecycle.allowance import Allowance
from murmura.swarm.inputs.hub.client import HubClient, Meter
from murmura.swarm.inputs.hub.errors import HubError
from murmura.swarm.runtime.calls import Rates


def node_client(config: NodeConfig, rates: Rates) -> HubClient:
    """Return a running node's client. Call this in its event loop, and use the client in threads."""
    if not _has_limits(config):
        return HubClient(waits=False)
    loop = trio.lowlevel.current_trio_token()

    def meter(byte_count: int) -> bool:
        with suppress(RuntimeError):  # only a thread that trio has started can be cancelled
            trio.from_thread.check_cancelled()
        try:
            return trio.from_thread.run(rates.receiving_from_hub, byte_count, trio_token=loop)
        except (trio.RunFinishedError, trio.Cancelled):
            raise HubError("the node is stopping") from None

    return HubClient(meter=meter, waits=False)


@contextmanager
def startup_meter(config: NodeConfig, state_dir: Path) -> Iterator[Meter | None]:
    """Yield the meter for what `murmura run` downloads before its node starts. Raises NodeError."""
    if not _has_limits(config):
        yield None
        return
    rates = Rates()
    allowance = None
    if config.traffic_gb_month is not None:
        make_private_dir(state_dir)
        allowance = Allowance(config.traffic_gb_month, state_dir, rates)
    passed_s = time.monotonic()

    def meter(byte_count: int) -> bool:
        nonlocal passed_s
        rates.hub_bytes += byte_count
        if config.download_mbit_s:
            now_s = time.monotonic()
            passed_s = max(now_s, passed_s + byte_count * 8 / (config.download_mbit_s * 1e6))
            time.sleep(passed_s - now_s)
        return not (allowance and allowance.count(unix_s()))

    try:
        yield meter
    finally:
        if allowance:
            allowance.count(unix_s(), is_last=True)


def _has_limits(config: NodeConfig) -> bool:
    return config.download_mbit_s is not None or config.traffic_gb_month is not None

"""The traffic that a joining node should expect. It needs neither the model nor the data."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from murmura.node.machine.host.config import NodeConfig
from murmura.node.modes import info_of
from murmura.node.stored.forecast.hardware import Hardware, expected_members
from murmura.node.stored.forecast.plan import DAY_S, estimate
from murmura.protocols.run import RunSpec
from murmura.protocols.run.traits import Feature
from murmura.protocols.shown import duration
from murmura.swarm.runtime.planning.estimates import Estimate

_SHORT_RUN_S: Final = 3600.0
"""A rate per day would misrepresent a run that ends sooner."""
_FAST_BYTES_PER_S: Final = 1e9 / 8


def expected_traffic(run: RunSpec, config: NodeConfig) -> str:
    """Describe a node's traffic in a run to its operator, with the forecast's assumptions."""
    if not (config.host or config.train):
        return "the files that this node serves, and what it relays"
    info = info_of(run.mode)
    if info.estimate is None and not run.traits.has(Feature.SHARED_MODEL):
        return "almost none per day of training; each member's finished work is exchanged once"
    hardware = Hardware.of_node(config)
    if info.estimate is None or run.model.transformer is None:
        most = _rough_size(2 * hardware.upload_bytes_s * DAY_S)
        return f"no forecast for this model; up to {most} per day with {hardware.link}"
    nodes = expected_members(run)
    found = estimate(run, hardware, nodes)
    if not found.sent_bytes_per_second:
        return _on_standby(run, hardware, nodes, found.seconds)
    day_bytes = 2 * found.sent_bytes_per_second * DAY_S
    run_bytes = _run_bytes(found)
    daily = (
        f"{_rough_size(day_bytes)} per day of training and "
        if found.seconds >= _SHORT_RUN_S
        else ""
    )
    text = (
        f"roughly {daily}{_rough_size(run_bytes)} for the run, sent and received,"
        f" assuming {nodes} machines like this one with {hardware.link}"
    )
    if config.traffic_gb_month is None:
        return f"{text}; `murmura run --traffic-gb-month GB` sets an allowance"
    month_bytes = config.traffic_gb_month * 1e9
    if month_bytes < min(run_bytes, 31 * day_bytes):
        return f"{text}; a month's allowance lasts {duration(month_bytes / day_bytes * DAY_S)}"
    return text


def traffic_summary(run: RunSpec, hardware: Hardware, nodes: int) -> str:
    """Like `expected_traffic`, in a few words. The run's mode must have an estimator."""
    found = estimate(run, hardware, nodes)
    if found.sent_bytes_per_second:
        size = f"about {_rough_size(_run_bytes(found))}"
    else:
        size = f"up to {_rough_size(2 * hardware.upload_bytes_s * found.seconds)}"
    caveat = "" if hardware.stated_upload_bytes_s else "; a faster link may use more"
    return f"{size} with {hardware.link}{caveat}"


def _on_standby(run: RunSpec, hardware: Hardware, nodes: int, alone_s: float) -> str:
    """Members share the work only to finish sooner, so one machine's time bounds their traffic."""
    most = _rough_size(2 * hardware.upload_bytes_s * min(alone_s, DAY_S))
    bound = f"{most} per day" if alone_s > DAY_S else f"about {most} for the run"
    text = (
        f"little if, as forecast with {hardware.link}, one machine trains while the others are"
        f" spares; up to {bound} if they share the work"
    )
    if hardware.stated_upload_bytes_s:
        return text
    fast = estimate(run, replace(hardware, stated_upload_bytes_s=_FAST_BYTES_PER_S), nodes)
    if fast.sent_bytes_per_second:
        text += f"; roughly {_rough_size(_run_bytes(fast))} for the run at 1 Gbit/s"
    return text


def _run_bytes(found: Estimate) -> float:
    """A member receives as much as it sends."""
    return 2 * found.sent_bytes_per_second * found.seconds


def _rough_size(byte_count: float) -> str:
    """Like `size_text`, without the digits that a forecast cannot support."""
    if byte_count < 1e9:
        return f"{max(1.0, byte_count / 1e6):,.0f} MB"
    return f"{byte_count / 1e9:,.{int(byte_count < 1e10)}f} GB"

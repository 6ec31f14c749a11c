"""The traffic that a joining node should expect. It needs neither the model nor the data."""

from __future__ import annotations

from typing import Final

from murmura.node.create.choices import USUAL_MEMBERS
from murmura.node.create.length import FLOPS_PER_CORE, GPU_FLOPS
from murmura.node.host.config import NodeConfig
from murmura.node.host.gpu_memory import gpu_memory_bytes
from murmura.node.modes import info_of
from murmura.node.run.plan import Plan, plan_at_speed
from murmura.protocols.links import DIRECT_BYTES_PER_S
from murmura.protocols.run import RunSpec
from murmura.protocols.run.traits import Feature
from murmura.protocols.shown import duration
from murmura.swarm.models import footprint

_DAY_S: Final = 86_400.0
_FAST_BYTES_PER_S: Final = 1e9 / 8


def expected_traffic(run: RunSpec, config: NodeConfig) -> str:
    """Describe it for the operator, with the assumptions."""
    if not (config.host or config.train):
        return "the files that this node serves, and what it relays"
    info = info_of(run.mode)
    if info.load is None and not run.traits.has(Feature.SHARED_MODEL):
        return "almost none per day of training; each member's finished work is exchanged once"
    upload_bytes_s = config.upload_mbit_s * 1e6 / 8 if config.upload_mbit_s else DIRECT_BYTES_PER_S
    link = f"{upload_bytes_s * 8 / 1e6:g} Mbit/s of upload"
    most = _size(2 * upload_bytes_s * _DAY_S)
    if info.load is None or (rate := _samples_per_second(run, config)) is None:
        return f"no forecast for this model; up to {most} per day with {link}"
    nodes = max(USUAL_MEMBERS, info.nodes_to_start(run))
    plan = plan_at_speed(run, nodes=nodes, rate=rate, upload_bytes_s=upload_bytes_s)
    if not plan.sent_bytes_per_day:
        text = (
            f"little if, as forecast with {link}, one machine trains while the others are"
            f" on standby; up to {most} per day if they share the work"
        )
        fast = plan_at_speed(run, nodes=nodes, rate=rate, upload_bytes_s=_FAST_BYTES_PER_S)
        if fast.sent_bytes_per_day and not config.upload_mbit_s:
            text += f"; roughly {_size(_run_bytes(fast))} for the run at 1 Gbit/s"
        return text
    day_bytes = 2 * plan.sent_bytes_per_day
    run_bytes = _run_bytes(plan)
    text = (
        f"roughly {_size(day_bytes)} per day of training and {_size(run_bytes)} for the run, sent"
        f" and received, assuming {nodes} machines like this one with {link}"
    )
    if config.traffic_gb_month is None:
        return f"{text}; `murmura run --traffic-gb-month GB` sets an allowance"
    month_bytes = config.traffic_gb_month * 1e9
    if month_bytes < min(run_bytes, 31 * day_bytes):
        return f"{text}; a month's allowance lasts {duration(month_bytes / day_bytes * _DAY_S)}"
    return text


def _run_bytes(plan: Plan) -> float:
    return 2 * plan.sent_bytes_per_day * plan.seconds / _DAY_S


def _samples_per_second(run: RunSpec, config: NodeConfig) -> float | None:
    if (model := run.model.transformer) is None:
        return None
    parameters = footprint.parameters_of(model, footprint.whole(model))
    flops = (
        GPU_FLOPS if gpu_memory_bytes(config.device) else FLOPS_PER_CORE * config.compute_threads
    )
    return flops / max(1, run.model.context * parameters * (4 if run.model.lora else 6))


def _size(byte_count: float) -> str:
    if byte_count < 1e9:
        return f"{max(1.0, byte_count / 1e6):,.0f} MB"
    return f"{byte_count / 1e9:,.{int(byte_count < 1e10)}f} GB"

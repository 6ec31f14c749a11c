"""The contents of a report, and its table. Nothing in it may identify the machine or its user."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Agreement:
    """Errors relative to `transformers` in float32 on the CPU, with the same weights and batch."""

    loss_error: float | None
    gradient_error: float | None
    """The norm of the difference, over that of the gradient. Either is None if it is not finite."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryUse:
    peak_bytes: int
    forecast_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Streaming:
    """Passes through frozen 16-bit layers that all come from the host, against resident ones."""

    speed_to_resident: float
    bytes_per_second: float
    gradient_error: float | None
    """None if it is not finite."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineReport:
    versions: dict[str, str]
    processor: str
    cores: int
    threads: int
    date: str
    gpus: int
    """Those that torch finds, whether or not they work."""
    device: str
    precision: str
    parameters: int
    batch: int
    context: int
    tokens_per_second: float
    transformers_tokens_per_second: float
    agreement: Agreement
    host_memory: MemoryUse
    """The peak is this process's; the forecast is a node's, with its network processes."""
    gpu_memory: MemoryUse | None
    streaming: Streaming | None
    """None without a GPU."""
    round_seconds: dict[str, float]
    """Wall time by phase; see `swarm.collective.round_cost`."""


def table(report: MachineReport) -> Iterator[str]:
    """Yield the lines of a Markdown table."""
    rows = [("murmura bench --report", report.date), *_rows(report)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ("-" * widths[0], "-" * widths[1]))
    for name, value in rows:
        yield f"| {name:<{widths[0]}} | {value:<{widths[1]}} |"


def _rows(report: MachineReport) -> Iterator[tuple[str, str]]:
    ours = report.tokens_per_second
    plain = report.transformers_tokens_per_second
    yield from report.versions.items()
    yield "CPU", report.processor
    yield "threads, cores, GPUs", f"{report.threads}, {report.cores}, {report.gpus}"
    yield "device", report.device
    yield "precision", report.precision
    yield "model", f"Llama, {report.parameters / 1e6:,.1f}M parameters"
    yield "batch", f"{report.batch} x {report.context:,} tokens"
    yield "tokens/s, Murmura", f"{ours:,.0f} ({ours / plain:.2f}x)"
    yield "tokens/s, transformers", f"{plain:,.0f}"
    yield "loss error to the CPU", _error(report.agreement.loss_error)
    yield "gradient error to the CPU", _error(report.agreement.gradient_error)
    for where, memory in (("GPU", report.gpu_memory), ("host", report.host_memory)):
        if memory:
            sizes = f"{memory.peak_bytes >> 20:,} MB (forecast: {memory.forecast_bytes >> 20:,} MB)"
            yield f"peak {where} memory", sizes
    if streaming := report.streaming:
        yield "streamed layers, speed", f"{streaming.speed_to_resident:.2f}x that of resident ones"
        yield "streamed layers, bus", f"{streaming.bytes_per_second / 1e9:.1f} GB/s"
        yield "streamed layers, gradient error", _error(streaming.gradient_error)
    for phase, seconds in report.round_seconds.items():
        times = f"{seconds:.3f} s ({seconds * 1e8 / report.parameters:.2f} s per 100M parameters)"
        yield f"round: {phase.replace('_', ' ')}", times


def _error(relative: float | None) -> str:
    return "not finite" if relative is None else f"{relative:.1e}"

"""Converts the status to Prometheus metric families. A pure core with no counters of its own.

Names are `murmura_<what>_<unit>`, or `murmura_<mode>_...` for mode-specific metrics
(`swarm.mode_info.Metric`). Unknown values have no sample, since a zero would mislead on a graph.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector

from murmura.node.modes import MODES
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.status.mode import ModeSection
from murmura.protocols.status.node import NodeStatus, named_sections
from murmura.protocols.status.services import ServiceSection
from murmura.swarm.mode_info import Metric
from murmura.swarm.runtime.units import Unit

_Source = TypeVar("_Source")


@dataclass(frozen=True, slots=True)
class _Figure(Generic[_Source]):
    """A metric common to all nodes: its name, and how to read it from the status."""

    name: str
    read: Callable[[_Source], float | None]
    help: str
    counts: bool = False
    unit: Unit = Unit.NUMBER
    """The unit of the value in the status."""


_NODE: Final[tuple[_Figure[NodeStatus], ...]] = (
    _Figure("healthy", lambda status: status["healthy"], "1 while the node is healthy."),
    _Figure(
        "uptime_seconds",
        lambda status: status["node"]["uptime_seconds"],
        "Time since the node started.",
        unit=Unit.SECONDS,
    ),
    _Figure(
        "state_seconds",
        lambda status: status["life"]["since_seconds"],
        "Time in the current state.",
        unit=Unit.SECONDS,
    ),
    _Figure(
        "connected_peers",
        lambda status: status["network"]["peers"],
        "Peers with a live connection.",
    ),
    _Figure(
        "clock_skew_seconds",
        lambda status: status["network"]["clock_skew_seconds"],
        "Offset from the peers' clocks.",
        unit=Unit.SECONDS,
    ),
    _Figure(
        "streams_served",
        lambda status: status["network"]["streams_served"],
        "Open streams from peers.",
    ),
    _Figure(
        "streams_refused",
        lambda status: status["network"]["streams_refused"],
        "Refused streams.",
        True,
    ),
    _Figure(
        "faults", lambda status: status["network"]["faults"], "Protocol violations by known peers."
    ),
    _Figure(
        "held_bytes",
        lambda status: status["network"]["bytes_held"],
        "Memory held for peers' calls.",
        unit=Unit.BYTES,
    ),
    _Figure(
        "sent_bytes",
        lambda status: status["network"]["sent_bytes"],
        "Bytes sent to peers.",
        True,
        unit=Unit.BYTES,
    ),
    _Figure(
        "received_bytes",
        lambda status: status["network"]["received_bytes"],
        "Bytes received from peers.",
        True,
        unit=Unit.BYTES,
    ),
    _Figure(
        "transport_restarts",
        lambda status: status["network"].get("transport", {}).get("restarts"),
        "Restarts of p2pd.",
        True,
    ),
    _Figure(
        "transport_memory_restarts",
        lambda status: status["network"].get("transport", {}).get("memory_restarts"),
        "Restarts of p2pd at its memory limit.",
        True,
    ),
    _Figure(
        "transport_memory_bytes",
        lambda status: status["network"].get("transport", {}).get("memory_bytes"),
        "Resident memory of p2pd.",
        unit=Unit.BYTES,
    ),
    _Figure(
        "memory_bytes",
        lambda status: status["resources"]["memory_bytes"],
        "Resident memory, including child processes.",
        unit=Unit.BYTES,
    ),
    _Figure(
        "memory_limit_bytes",
        lambda status: status["limits"]["memory_max_bytes"],
        "Memory limit above which no new work is accepted.",
        unit=Unit.BYTES,
    ),
    _Figure(
        "cpu_seconds",
        lambda status: status["resources"]["cpu_seconds"],
        "CPU time, including child processes.",
        True,
        unit=Unit.SECONDS,
    ),
    _Figure(
        "processes",
        lambda status: status["resources"]["processes"],
        "Processes, including the daemon.",
    ),
    _Figure(
        "open_files", lambda status: status["resources"]["descriptors"], "Open file descriptors."
    ),
    _Figure(
        "open_files_limit",
        lambda status: status["limits"]["descriptors_max"],
        "Limit on open file descriptors.",
    ),
    _Figure(
        "task_seconds",
        lambda status: status["resources"]["task_seconds"],
        "Duration of the current compute task.",
        unit=Unit.SECONDS,
    ),
    _Figure(
        "stalled_seconds",
        lambda status: status["resources"]["stalled_seconds"],
        "How long a running compute task has made no progress.",
        unit=Unit.SECONDS,
    ),
    _Figure(
        "checkpoints",
        lambda status: status["services"].get("checkpoints", {}).get("count"),
        "Checkpoints on disk.",
    ),
    _Figure(
        "checkpoint_age_seconds",
        lambda status: status["services"].get("checkpoints", {}).get("age_seconds"),
        "Age of the newest checkpoint.",
        unit=Unit.SECONDS,
    ),
    _Figure(
        "checkpoint_bytes",
        lambda status: status["services"].get("checkpoints", {}).get("size_bytes"),
        "Size of all checkpoints on disk.",
        unit=Unit.BYTES,
    ),
)

_TRAINING: Final[tuple[_Figure[ModeSection], ...]] = (
    _Figure(
        "in_run", lambda section: section.get("in_run"), "1 while other peers depend on this node."
    ),
    _Figure(
        "step",
        lambda section: section.get("step"),
        "Completed optimizer steps; the run's, if peers share steps.",
    ),
    _Figure("steps", lambda section: section.get("steps"), "Length of the run in steps."),
    _Figure("loss", lambda section: section.get("loss"), "Recent training loss."),
    _Figure(
        "held_out_loss", lambda section: section.get("held_out_loss"), "Latest validation loss."
    ),
    _Figure(
        "samples_per_second",
        lambda section: section.get("samples_per_second"),
        "Samples trained on.",
    ),
    _Figure(
        "peers", lambda section: section.get("peers"), "Known participants, including this node."
    ),
    _Figure("diverged", lambda section: section.get("diverged"), "1 while training has diverged."),
    _Figure(
        "resting",
        lambda section: section.get("resting"),
        "1 while no step is due, and nothing is wrong.",
    ),
)
"""Metrics from `swarm.mode.Progress`, which every mode fills."""
_LOOP_LAG: Final = Unit.MILLISECONDS


def families(status: NodeStatus) -> Iterator[Family]:
    """Yield every family of metrics of a node with this status (node.daemon.monitoring.status.build_status)."""
    yield _labelled(
        "node_info",
        "This node's identity; always 1.",
        {
            "peer_id": status["node"]["peer_id"],
            "version": status["node"]["version"],
            "run": status["run"]["name"] or "",
            "run_id": status["run"]["run_id"],
            "mode": status["run"]["mode"] or "",
        },
    )
    state = GaugeMetricFamily("murmura_state", "1 for the node's current state.", labels=["state"])
    for name in LifecycleState:
        state.add_metric([name.value], float(status["life"]["state"] == name.value))
    yield state
    yield from _figures(_NODE, status)
    yield from _loop_lag(status)
    sections = named_sections(status["services"])
    yield from _services(sections)
    mode = status["run"]["mode"] or ""
    section = sections.get(mode)
    if section is not None and mode in MODES:
        yield from _figures(_TRAINING, section)
        yield from _of_mode(mode, MODES[mode].metrics, section)


def metric_units() -> dict[str, Unit]:
    """Return the name and unit of every metric of any mode. Samples are in the unit's base."""
    units = dict.fromkeys(("murmura_node_info", "murmura_state"), Unit.NUMBER)
    units |= dict.fromkeys(("murmura_service_up", "murmura_service_restarts_total"), Unit.NUMBER)
    units["murmura_loop_lag_seconds"] = _LOOP_LAG
    for figures in (_NODE, _TRAINING):
        units |= {_sample_name(figure.name, figure.counts): figure.unit for figure in figures}
    for mode, info in MODES.items():
        for metric in info.metrics:
            units[_sample_name(f"{mode}_{metric.full_name}", metric.counts)] = metric.unit
    return units


class Metrics:
    """A private registry, isolated from other libraries and from other nodes in this process."""

    def __init__(self, status: Callable[[], NodeStatus]) -> None:
        """`status` returns the current status, and is called once per scrape."""
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(_StatusCollector(status))

    def text(self, accept: str) -> tuple[bytes, str]:
        """Return the metrics in the format that `accept` asks for, and its content type."""
        encode, content_type = choose_encoder(accept)
        return encode(self._registry), content_type


class _StatusCollector(Collector):
    def __init__(self, status: Callable[[], NodeStatus]) -> None:
        self._status = status

    def describe(self) -> Iterable[Family]:
        return ()  # names are known and unique in this private registry

    def collect(self) -> Iterator[Family]:
        return families(self._status())


def _figures(figures: Iterable[_Figure[_Source]], source: _Source) -> Iterator[Family]:
    for figure in figures:
        if (value := figure.read(source)) is not None:
            yield _single(figure.name, figure.help, value * figure.unit.scale, counts=figure.counts)


def _loop_lag(status: NodeStatus) -> Iterator[Family]:
    family = GaugeMetricFamily("murmura_loop_lag_seconds", "Event loop lag.", labels=["percentile"])
    # Not `quantile`: Prometheus keeps that word for its own summaries.
    resources = status["resources"]
    for percentile, lag_ms in (
        ("50", resources["loop_lag_p50_ms"]),
        ("99", resources["loop_lag_p99_ms"]),
        ("100", resources["loop_lag_max_ms"]),
    ):
        family.add_metric([percentile], lag_ms * _LOOP_LAG.scale)
    yield family


def _services(services: Mapping[str, ServiceSection]) -> Iterator[Family]:
    up = GaugeMetricFamily(
        "murmura_service_up", "1 while the service is running.", labels=["service"]
    )
    restarts = CounterMetricFamily(
        "murmura_service_restarts", "After failures.", labels=["service"]
    )
    for name, section in services.items():
        up.add_metric([name], float(section["up"]))
        restarts.add_metric([name], section["restarts"])
    yield up
    yield restarts


def _of_mode(mode: str, metrics: Iterable[Metric], section: Mapping[str, Any]) -> Iterator[Family]:
    """Yield a mode's metrics. Those that differ only in a label value form one family."""
    found: dict[str, GaugeMetricFamily | CounterMetricFamily] = {}
    for metric in metrics:
        label, value = metric.label
        name = f"murmura_{mode}_{metric.full_name}"
        family = found.get(name)
        if family is None:
            kind = CounterMetricFamily if metric.counts else GaugeMetricFamily
            family = found[name] = kind(name, metric.help, labels=[label] if label else [])
        data = section.get(metric.key)
        if isinstance(data, list | tuple):
            for index, item in enumerate(data):
                if (number := item[metric.column] if metric.column else item) is not None:
                    family.add_metric([str(index)], number * metric.unit.scale)
        elif data is not None:
            family.add_metric([value] if label else [], data * metric.unit.scale)
    yield from (family for family in found.values() if family.samples)


def _single(name: str, text: str, value: float, *, counts: bool = False) -> Family:
    kind = CounterMetricFamily if counts else GaugeMetricFamily
    return kind(f"murmura_{name}", text, value=float(value))


def _labelled(name: str, text: str, labels: Mapping[str, str]) -> Family:
    family = GaugeMetricFamily(f"murmura_{name}", text, labels=list(labels))
    family.add_metric(list(labels.values()), 1)
    return family


def _sample_name(name: str, counts: bool) -> str:
    return f"murmura_{name}_total" if counts else f"murmura_{name}"

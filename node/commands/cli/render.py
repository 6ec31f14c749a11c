"""Lays out the status view on one screen, most important first. Uses colour only on a terminal."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import click

from murmura.node.machine.host.hints import complete_hints
from murmura.node.modes import MODES
from murmura.node.stored.status_view.facts import Fact
from murmura.node.stored.status_view.figures import ProgressFigures
from murmura.node.stored.status_view.notices import Notice, abridged, failed_dials
from murmura.node.stored.status_view.roster import roster_facts
from murmura.node.stored.status_view.view import StatusView, view_of
from murmura.protocols.shown import duration, figure_text, listed, shown_all
from murmura.protocols.status.node import LimitsStatus, NodeStatus, ResourcesStatus, named_sections

COLOURS: Final = {"good": "green", "idle": "yellow", "bad": "red"}
_NOTICES_MAX: Final = 3
_SUPERVISION: Final = ("up", "restarts", "last_error")
_SHOWN: Final = {
    "joining": ("members_known",),
    "contributions": ("unit",),
    "presence": ("responding",),
    "amendments": ("owner",),
    "clock": ("last_set_by_seconds",),
    "directory": ("state", "dht_peers", "records_stored"),
    "checkpoints": ("newest", "age_seconds", "count", "size_bytes", "problem"),
}
"""The keys shown for each service; modes declare their own. --json has everything."""


def status_lines(report: NodeStatus, *, everything: bool = False) -> Iterator[str]:
    """Yield the lines of `murmura status`: progress, model quality, members, then problems.

    Args:
      everything: add debugging details: IDs, services, resources and addresses.
    """
    view = view_of(report)
    yield from fact_lines(_progress(view))
    for sample in view.samples:
        yield f"sample     {sample.prefix}{sample.prompt} | {sample.text} (step {sample.step:,})"
    yield from fact_lines(_swarm(view))
    for notice in view.notices if everything else abridged(view.notices, _NOTICES_MAX):
        if notice.kind != "address":
            yield f"{notice.kind:<10} {notice_text(notice)}"
        elif not everything:  # which lists them under their service
            yield f"{'':<10} {notice_text(notice)}"
    if everything:
        yield from map(complete_hints, _details(shown_all(report)))
    if http := report["network"].get("http"):
        yield f"page       http://{http['address']}/"


def fact_lines(facts: Iterable[Fact]) -> Iterator[str]:
    """Yield a line for each fact that has a text."""
    return (f"{fact.label:<10} {complete_hints(fact.text)}" for fact in facts if fact.text)


def notice_text(notice: Notice) -> str:
    return notice.text if notice.is_quoted else complete_hints(notice.text)


def _progress(view: StatusView) -> Iterator[Fact]:
    yield Fact("training", view.activity.summary)
    yield from view.result
    yield Fact("computing", view.computing)
    yield Fact("loss", ", ".join(_losses(view.figures)))
    yield Fact("answers", view.answers)
    yield Fact("speed", "; ".join(_speeds(view.figures)))
    yield from view.work


def _swarm(view: StatusView) -> Iterator[Fact]:
    yield Fact("members", view.members.summary)
    for stage in view.stages:
        if facts := ", ".join(fact.text for fact in stage.facts):
            hosts = listed([view.members.name_of(peer) for peer in stage.hosts])
            yield Fact(f"stage {stage.number}", f"{hosts or 'no host'}: {facts}")
    yield from view.findings
    yield from roster_facts(view.roster, view.members.own_id)
    yield from view.membership
    yield from view.lending
    yield Fact("run", f"{view.run_name} {view.run_id} {view.mode}".rstrip())
    yield from view.sources
    word = view.activity.word
    if sys.stdout.isatty():
        word = click.style(word, fg=COLOURS[view.activity.tone], bold=True)
    yield Fact("state", word + view.activity.detail)


def _losses(figures: ProgressFigures) -> Iterator[str]:
    if figures.loss is not None:
        yield f"{figures.loss:.4g}"
    if figures.validation_loss is not None:
        step = "" if figures.validation_step is None else f" at step {figures.validation_step:,}"
        yield f"validation loss {figures.validation_loss:.4g}{step}"
    if figures.initial_loss is not None:
        yield f"initial {figures.initial_loss:.4g}"
    if figures.best_loss is not None:
        yield f"best {figures.best_loss:.4g} at step {figures.best_step:,}"


def _speeds(figures: ProgressFigures) -> Iterator[str]:
    if figures.speedup is not None:
        yield f"{figures.speedup:.1f}x this machine alone"
    if figures.local_batch:
        yield (
            f"local batch {figures.local_batch},"
            f" {figures.local_steps:,}-step rounds of {figures.round_seconds:.1f} s"
        )


def start_table(start: dict[str, Any]) -> str:
    """Return the run file table that starts a run from this checkpoint."""
    return (
        f'\n[start]\nrun = "{start["run"]}"\nstep = {start["step"]}\nsha256 = "{start["sha256"]}"'
    )


def _details(report: NodeStatus) -> Iterator[str]:
    """Yield the values for troubleshooting, which are shown without interpretation."""
    node = report["node"]
    for name, service in named_sections(report["services"]).items():
        yield from service_lines(name, service)
        if name == "joining":
            yield from (f"{'':<10} {failure}" for failure in failed_dials(report["services"]))
    yield f"node       {node['peer_id']}"
    yield resources_line(report["resources"], report["limits"])
    for address in node["addresses"]:
        yield f"address    {address}"
    yield f"version    {node['version']}, up {duration(node['uptime_seconds'])}, process {node['pid']}"


def service_lines(name: str, service: Mapping[str, object]) -> Iterator[str]:
    trouble = [] if service["up"] else ["down"]
    trouble += [f"restarted {service['restarts']} times"] if service["restarts"] else []
    shown = MODES[name].shown if name in MODES else _SHOWN.get(name)
    keys = shown or [key for key in service if key not in _SUPERVISION]
    facts = [
        f"{key.replace('_', ' ')} {_value(service[key])}"
        for key in keys
        if service.get(key) not in (None, "", []) and not isinstance(service[key], dict)
    ]
    yield f"{name:<10} {', '.join(trouble + facts) or 'up'}"


def _value(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return figure_text(value)
    if isinstance(value, list):
        return "/".join(str(item) for item in value)
    return str(value)


def resources_line(resources: ResourcesStatus, limits: LimitsStatus) -> str:
    memory = resources["memory_bytes"]
    used = "?" if memory is None else f"{memory >> 20} MB"
    bound = limits["memory_max_bytes"]
    of = f" of {bound >> 20} MB" if bound else ""
    return (
        f"resources  memory {used}{of}, {limits['threads']} threads, nice {limits['nice']}, "
        f"{resources['descriptors']} of {limits['descriptors_max']} files, "
        f"loop lag p99 {resources['loop_lag_p99_ms']:.1f} ms"
    )

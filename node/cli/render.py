"""Renders the status on one screen, most important first. Uses colour only on a terminal."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields
from typing import Any, Final

import click

from murmura.node.cli.activity import activity
from murmura.node.cli.contributions import contributions_text
from murmura.node.cli.stages import stage_lines
from murmura.node.host.hints import complete_hints
from murmura.node.modes import MODES
from murmura.protocols.answers import Answers, answers_text
from murmura.protocols.lifecycle import LifecycleState
from murmura.protocols.reach import NO_WAY_IN
from murmura.protocols.schema import SchemaError
from murmura.protocols.shown import counted, duration, shown_all
from murmura.swarm.hosting.progress import TaskProgress

_NAMED_MAX: Final = 8
_SUSPECTS_MAX: Final = 3
_SUPERVISION: Final = ("up", "restarts", "last_error")
_SHOWN: Final = {
    "joining": ("members_known",),
    "contributions": ("unit",),
    "amendments": ("owner", "problem"),
    "clock": ("last_set_by_seconds",),
    "directory": ("state", "dht_peers", "records_stored"),
    "checkpoints": ("newest", "age_seconds", "count", "size_bytes", "problem"),
}
"""The keys shown for each service; modes declare their own. --json has everything."""


def status_lines(report: dict[str, Any], *, everything: bool = False) -> Iterator[str]:
    """Yield the lines of `murmura status`: progress, model quality, members, then problems.

    Names come from run files and peers.

    Args:
      everything: add debugging details: IDs, services, resources and addresses.
    """
    for line in _status_lines(report, everything=everything):
        yield line if line.startswith("sample ") else complete_hints(line)


def _status_lines(report: dict[str, Any], *, everything: bool) -> Iterator[str]:
    report = shown_all({**report, "unhealthy_reasons": problems_of(report)})
    node = report["node"]
    run = report["run"]
    network = report["network"]
    section = section_of(report)
    yield f"training   {_training(report, section)}"
    if computing := report.get("computing"):
        yield f"computing  {TaskProgress(*(computing[f.name] for f in fields(TaskProgress)))}"
    if (good := _loss(section)) is not None:
        yield f"loss       {good}"
    if answers := _answers(section):
        yield f"answers    {answers}; `murmura eval --limit 0` asks all rows"
    if speed := _speed(section):
        yield f"speed      {speed}"
    if section.get("device") not in (None, "cpu"):
        yield f"devices    {section['device']}"
    for label, sample in samples_of(section):
        yield f"sample     {label}{sample['prompt']} | {sample['text']} (step {sample['step']:,})"
    for line in section.get("own_data", ()):
        yield f"data       {line}"
    if "own_expert" in (holding := report["services"].get("holding", section)):
        yield f"experts    {'; '.join(experts_of(holding))}"
    for warning in section.get("warnings", ()):
        yield f"warning    {warning}"
    yield f"members    {', '.join(who_is_here(report))}{_skew(network)}"
    yield from stage_lines(report, section)
    suspects = section.get("suspects", ())
    listed = suspects if everything else suspects[:_SUSPECTS_MAX]
    for row in listed:
        yield f"suspect    {_suspect(row, network.get('names') or {})}"
    if len(suspects) > len(listed):
        yield f"suspect    {len(suspects) - len(listed)} more; `murmura status --all` lists them"
    services = report["services"]
    if accepted := contributions_text(services.get("contributions", {}), node["peer_id"]):
        yield f"accepted   {accepted}"
    for item in services.get("amendments", {}).get("applied", ())[-1:]:
        when = "" if item["step"] is None else f" at step {item['step']:,}"
        yield f"amendment  {item['number']}{when}: {item['summary']}"
    yield from _team_lines(services.get("team", {}))
    for name in ("relay", "history", "contributions"):
        if problem := services.get(name, {}).get("problem"):
            yield f"warning    {problem}"
    if reachable := _reachable(network):
        yield f"reachable  {reachable}"
    if network.get("no_way_in"):
        yield f"warning    {NO_WAY_IN}"
    if network.get("sent_bytes"):
        sent, received = (network[way] / 1e6 for way in ("sent_bytes", "received_bytes"))
        digits = 2 if min(sent, received) < 10 else 0
        yield f"traffic    {sent:,.{digits}f} MB sent and {received:,.{digits}f} MB received since startup"
    if "month_bytes" in (pausing := services.get("pausing", {})):
        used, most = (pausing[key] / 1e9 for key in ("month_bytes", "month_bytes_max"))
        yield f"allowance  {used:,.2f} of {most:,g} GB used this month"
    yield f"run        {run['name'] or '(not fetched yet)'} {run['run_id'][:8]} {run['mode'] or ''}".rstrip()
    state, detail = state_of(report)
    yield f"state      {_coloured(state, healthy=report['healthy'])}{detail}"
    for reason in report["unhealthy_reasons"]:
        yield f"problem    {reason}"
    for name, service in report["services"].items():
        if everything:
            yield from _service(name, service)
        elif not (report["healthy"] and report["network"]["peers"]):
            yield from _dialled_in_vain(service)
    if everything:
        yield f"node       {node['peer_id']}"
        yield _resources(report["resources"], report["limits"])
        for address in node["addresses"]:
            yield f"address    {address}"
        yield f"version    {node['version']}, up {duration(node['uptime_seconds'])}, process {node['pid']}"
    if network.get("http"):
        yield f"page       http://{network['http']['address']}/"


def _team_lines(team: Mapping[str, Any]) -> Iterator[str]:
    if team.get("queued"):
        yield f"team       run {team['number']}; queued: {', '.join(team['queued'])}"
    elif team.get("following"):
        yield f"team       run {team['number']}; this node follows the owner's later runs"
    if team.get("warning"):
        yield f"warning    {team['warning']}"


def _suspect(row: Mapping[str, Any], names: Mapping[str, str]) -> str:
    peer = row["peer_id"]
    who = f"{names[peer]} ({peer})" if names.get(peer) else peer
    if (rounds := row.get("suspended_rounds")) is None:
        return f"{who}: {row['reason']}; this node refuses its models"
    effect = f"suspended, rounds left: {rounds}" if rounds else "ignored in this node's shard"
    return f"{who}: {row['reason']}; {effect}"


def section_of(report: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the mode's section of the status; empty before the mode has started."""
    found: Mapping[str, Any] = report["services"].get(report["run"]["mode"], {})
    return found


def problems_of(report: Mapping[str, Any]) -> list[str]:
    """Return each problem as one line, without pointers to JSON keys."""
    lines = (" ".join(reason.split()) for reason in report["unhealthy_reasons"])
    return [line.removesuffix("; see services.joining.dialled") for line in lines]


def samples_of(section: Mapping[str, Any]) -> list[tuple[str, Mapping[str, Any]]]:
    """Return the generated samples, each with a prefix that tells them apart."""
    sample = section.get("sample")
    taught = section.get("taught_sample")
    found = [("held out: " if taught else "", sample), ("taught: ", taught)]
    return [(label, item) for label, item in found if item]


def experts_of(section: Mapping[str, Any]) -> tuple[str, str]:
    """Say how many routed experts this node stores, and who else has its own."""
    own = section["own_expert"]
    copies = counted(section["copies"], "connected member")
    yours = f"yours: {own}, confirmed by {copies}" if own else "yours: not published"
    return f"{counted(section['experts'], 'expert')} stored", yours


def state_of(report: Mapping[str, Any]) -> tuple[str, str]:
    """Return what the node does, and the text that follows that word."""
    lifecycle = report["life"]
    state = activity(lifecycle["state"], section_of(report), healthy=report["healthy"])
    since = duration(lifecycle["since_seconds"])
    if lifecycle["state"] != LifecycleState.SERVING:
        return state, f" for {since}: {_reason(report)}"
    return state, f"; active for {since}"


def _reason(report: Mapping[str, Any]) -> str:
    reason: str = report["life"]["reason"]
    return reason.removeprefix(f"{report['run']['mode']}: ")


def by_name(peers: Iterable[str], names: Mapping[str, str]) -> list[str]:
    """Sort peers by their display names, with the unnamed ones last."""
    return sorted(peers, key=lambda peer: (peer not in names, names.get(peer, ""), peer))


def who_is_here(report: Mapping[str, Any]) -> Iterator[str]:
    """Yield the members by display name or ID suffix, this node first."""
    node = report["node"]
    network = report["network"]
    yield f"{node.get('name') or 'this node'}"
    if alone := network.get("alone_since"):
        yield f"alone since {alone}"
        return
    names = network.get("names") or {}
    members = [row["peer_id"] for row in section_of(report).get("members", ())]
    others = by_name(set(members) - {node["peer_id"]}, names)
    relayed = network.get("relayed_peers") or ()
    for peer in others[:_NAMED_MAX]:
        yield (names.get(peer) or peer[-8:]) + (" (relayed)" if peer in relayed else "")
    if len(others) > _NAMED_MAX:
        yield f"{len(others) - _NAMED_MAX} more"
    if not others:
        peers = network["peers"]
        yield f"{peers} peer{'s' * (peers != 1)} connected" if peers else "no other members yet"


def _reachable(network: Mapping[str, Any]) -> str | None:
    """Say whether others can dial this node, once members have tried."""
    way: str | None = network.get("reachable")
    if way == "through members":
        count = network["reachable_through"]
        return f"through {count} member{'s' if count > 1 else ''}"
    return "no; `murmura doctor` suggests a fix" if way == "no" else way


def _coloured(state: str, *, healthy: bool) -> str:
    colour = "green" if healthy else "yellow"
    return click.style(state, fg=colour, bold=True) if sys.stdout.isatty() else state


def _training(report: Mapping[str, Any], section: Mapping[str, Any]) -> str:
    step = section.get("step")
    steps = section.get("steps")
    left_s = report["run"].get("seconds_left")
    if section.get("finished"):
        how = "finished (save the model with `murmura export PATH`)"
    elif section.get("waiting_for"):
        how = f"waiting for {section['waiting_for']}"
        if left_s and step:  # a pipeline's leader always waits for something
            how += f"; {duration(left_s)} of training left"
    elif not section.get("up") or step is None:
        return f"no: {_reason(report)}"
    elif steps is not None and step >= steps:
        how = "finishing"
    else:
        how = "yes" if left_s is None else f"yes, {duration(left_s)} left"
    return how if step is None else f"{how}; step {step:,}" + (f" of {steps:,}" if steps else "")


def _speed(section: Mapping[str, Any]) -> str | None:
    found = []
    if (speedup := section.get("speedup")) is not None:
        found.append(f"{speedup:.1f}x this machine alone")
    if section.get("local_batch"):
        found.append(
            f"local batch {section['local_batch']},"
            f" {section['local_steps']:,}-step rounds of {section['round_seconds']:.1f} s"
        )
    return "; ".join(found) or None


def _answers(section: Mapping[str, Any]) -> str:
    try:
        return answers_text(Answers.from_plain(section.get("answers") or {}))
    except SchemaError:  # absent, or from a later daemon
        return ""


def _loss(section: Mapping[str, Any]) -> str | None:
    loss = section.get("loss")
    validation = section.get("held_out_loss")
    found = [] if loss is None else [f"{loss:.4g}"]
    found += [] if validation is None else [f"validation loss {validation:.4g}"]
    if (initial := section.get("initial_held_out_loss")) is not None:
        found.append(f"initial {initial:.4g}")
    if (best := section.get("best_held_out_loss")) is not None:
        found.append(f"best {best:.4g} at step {section['best_step']:,}")
    return ", ".join(found) or None


def start_table(start: dict[str, Any]) -> str:
    """Return the run file table that starts a run from this checkpoint."""
    return (
        f'\n[start]\nrun = "{start["run"]}"\nstep = {start["step"]}\nsha256 = "{start["sha256"]}"'
    )


def _skew(network: dict[str, Any]) -> str:
    skew = network["clock_skew_seconds"]
    return "" if skew is None or abs(skew) < 0.5 else f", clock off by {skew:+.1f} s"


def _service(name: str, service: dict[str, Any]) -> Iterator[str]:
    trouble = [] if service["up"] else ["down"]
    trouble += [f"restarted {service['restarts']} times"] if service["restarts"] else []
    shown = MODES[name].shown if name in MODES else _SHOWN.get(name)
    keys = shown or [key for key in service if key not in _SUPERVISION]
    facts = [
        f"{key.replace('_', ' ')} {_value(service[key])}"
        for key in keys
        if service.get(key) is not None and not isinstance(service[key], dict)
    ]
    yield f"{name:<10} {', '.join(trouble + facts) or 'up'}"
    yield from _dialled_in_vain(service)


def _dialled_in_vain(service: dict[str, Any]) -> Iterator[str]:
    for dialled in service.get("dialled", []):
        if not dialled["ok"]:
            yield f"           {dialled['address']}: {dialled['reason']}"


def _value(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"
    if isinstance(value, list):
        return "/".join(str(item) for item in value)
    return str(value)


def _resources(resources: dict[str, Any], limits: dict[str, Any]) -> str:
    memory = resources["memory_bytes"]
    used = "?" if memory is None else f"{memory >> 20} MB"
    bound = limits["memory_max_bytes"]
    of = f" of {bound >> 20} MB" if bound else ""
    return (
        f"resources  memory {used}{of}, {limits['threads']} threads, nice {limits['nice']}, "
        f"{resources['descriptors']} of {limits['descriptors_max']} files, "
        f"loop lag p99 {resources['loop_lag_p99_ms']:.1f} ms"
    )

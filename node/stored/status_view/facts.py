"""The parts of a status that are shown as a label and a sentence."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from murmura.node.stored.status_view.members import MembersView
from murmura.node.stored.status_view.sections import section_of
from murmura.node.stored.status_view.stages import Stage, paused_holder
from murmura.protocols.learning.answers import Answers, general_text, pairs_text, score_text
from murmura.protocols.shown import counted
from murmura.protocols.status.collective import CollectiveSection
from murmura.protocols.status.node import NetworkStatus, NodeStatus
from murmura.protocols.status.pipeline import PipelineSection
from murmura.protocols.status.routed import HoldingSection


@dataclass(frozen=True, slots=True)
class Fact:
    label: str
    text: str


def work_facts(report: NodeStatus) -> Iterator[Fact]:
    """Describe this node's device, data and experts."""
    section = section_of(report)
    services = report["services"]
    device = section.get("device")
    if device is not None and device != "cpu":
        yield Fact("devices", device)
    for node in services.get("devices", {}).get("nodes", ()):
        idle = "has no stage yet" if node["running"] else "is not running"
        state = idle if node["stage"] is None else f"hosts stage {node['stage']}"
        yield Fact("devices", f"a further node on {node['device']} {state}")
    for line in section.get("own_data") or ():
        yield Fact("data", line)
    holding = services.get("holding") or services.get("routed", {})
    if "own_expert" in holding:
        yield Fact("experts", "; ".join(experts_of(holding)))


def experts_of(section: HoldingSection) -> tuple[str, str]:
    """Say how many routed experts this node stores, and who else has its own."""
    own = section["own_expert"]
    copies = counted(section["copies"], "connected member")
    yours = f"yours: {own}, confirmed by {copies}" if own else "yours: not published"
    return f"{counted(section['experts'], 'expert')} stored", yours


def score_facts(answers: Answers) -> Iterator[Fact]:
    for label, score in (("taught rows", answers.taught), ("held-out rows", answers.held_out)):
        if score is not None:
            yield Fact(label, score_text(score))
    if answers.pairs:
        yield Fact("held-out pairs", pairs_text(answers.pairs))
    if answers.general:
        yield Fact("general knowledge", general_text(answers.general))


def pipeline_facts(
    section: PipelineSection, members: MembersView, stages: Sequence[Stage]
) -> Iterator[Fact]:
    """Name the bottleneck. Timings no longer apply once a stage is missing."""
    if not (stages and (limit := section.get("bottleneck"))):
        return
    if holder := paused_holder(section, members):
        yield Fact("bottleneck", holder)
    elif limit["kind"] == "missing_host" or not any(stage.is_missing for stage in stages):
        yield Fact("bottleneck", members.named(limit["text"]))
        if section["recut"]:
            yield Fact("advice", section["recut"]["text"])


def averaging_facts(section: CollectiveSection) -> Iterator[Fact]:
    """Say when each part of a collective run's model was last averaged."""
    rows = section.get("fragments", ())
    for number, row in enumerate(rows, 1):
        step = row["averaged_at_step"]
        since = row["steps_not_averaged"]
        facts = [f"last averaged at step {step:,}" if step else "not averaged yet"]
        facts += [f"{counted(since, 'local step')} since"] if since and step else []
        facts += [] if row["round"] == "none" else ["averaging now"]
        yield Fact(f"part {number} of the model" if len(rows) > 1 else "model", "; ".join(facts))


def membership_facts(report: NodeStatus) -> Iterator[Fact]:
    """Describe the latest amendment and this node's connection."""
    for item in report["services"].get("amendments", {}).get("applied", ())[-1:]:
        when = "" if item["step"] is None else f" at step {item['step']:,}"
        yield Fact("amendment", f"{item['number']}{when}: {item['summary']}")
    network = report["network"]
    if way := network.get("reachable"):
        yield Fact("reachable", _reachable(way, network))


def _reachable(way: str, network: NetworkStatus) -> str:
    if way == "through members":
        return f"through {counted(network['reachable_through'], 'member')}"
    return "no; `murmura doctor` suggests a fix" if way == "no" else way

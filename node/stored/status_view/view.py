"""The view of a node's own status."""

from __future__ import annotations

import shlex
from dataclasses import dataclass

from murmura.node.stored.status_view.activity import ActivityView, activity_of
from murmura.node.stored.status_view.facts import (
    Fact,
    averaging_facts,
    membership_facts,
    pipeline_facts,
    score_facts,
    work_facts,
)
from murmura.node.stored.status_view.figures import ProgressFigures, Tile, figures_of, tiles_of
from murmura.node.stored.status_view.lending import actions_of, lending_facts, lifetime_text
from murmura.node.stored.status_view.members import MembersView, members_of
from murmura.node.stored.status_view.notices import Notice, notices_of, problems_of
from murmura.node.stored.status_view.result import result_facts
from murmura.node.stored.status_view.roster import Roster, roster_of
from murmura.node.stored.status_view.sections import has_exited, section_of
from murmura.node.stored.status_view.stages import Stage, stages_of
from murmura.protocols.learning.answers import Answers, answers_text
from murmura.protocols.schema import SchemaError
from murmura.protocols.shown import shown_all
from murmura.protocols.status.mode import ModeSection, SampleRow
from murmura.protocols.status.node import ComputingStatus, NodeStatus
from murmura.swarm.runtime.hosting.progress import TaskProgress


@dataclass(frozen=True, slots=True)
class SampleView:
    """A text that the model has written."""

    prefix: str
    step: int
    prompt: str
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusView:
    """What the displays show of one status. No string in it has a control character."""

    run_name: str
    run_id: str
    mode: str
    sources: tuple[Fact, ...]
    """The model and the data."""
    activity: ActivityView
    result: tuple[Fact, ...]
    """Empty until the end of the run."""
    notices: tuple[Notice, ...]
    figures: ProgressFigures
    tiles: tuple[Tile, ...]
    members: MembersView
    computing: str
    """The position within a long step."""
    answers: str
    scores: tuple[Fact, ...]
    answers_advice: str
    """These two are the parts of `answers`."""
    samples: tuple[SampleView, ...]
    work: tuple[Fact, ...]
    stages: tuple[Stage, ...]
    findings: tuple[Fact, ...]
    averaging: tuple[Fact, ...]
    roster: Roster
    membership: tuple[Fact, ...]
    lending: tuple[Fact, ...]
    lifetime: str
    """This machine's work in all its runs."""
    actions: tuple[str, ...]


def view_of(status: NodeStatus) -> StatusView:
    """Interpret the data of `murmura status --json`."""
    report = shown_all(status)
    report["unhealthy_reasons"] = shown_all(problems_of(status))
    run = report["run"]
    section = section_of(report)
    services = report["services"]
    pipeline = {} if run.get("applying") or has_exited(report) else services.get("pipeline", {})
    members = members_of(report)
    stages = tuple(stages_of(pipeline, members))
    activity = activity_of(report, members, stages)
    figures = figures_of(report, members, activity)
    answers = _answers(section)
    score = answers_text(answers)
    roster = roster_of(report, members, activity)
    advice = f"`murmura eval {_saved_word(report)}--limit 0` asks all rows"
    task = report.get("computing")
    sources = {"model": run.get("model"), "data": run.get("data")}
    return StatusView(
        run_name=run["name"] or "(not fetched yet)",
        run_id=run["run_id"][:8],
        mode=run["mode"] or "",
        sources=tuple(Fact(label, name) for label, name in sources.items() if name),
        activity=activity,
        result=tuple(result_facts(report, figures, roster)),
        notices=tuple(notices_of(report, members, activity)),
        figures=figures,
        tiles=tuple(tiles_of(figures, activity, roster)),
        members=members,
        computing=_computing(task) if task else "",
        answers=score and f"{score}; {advice}",
        scores=tuple(score_facts(answers)),
        answers_advice=advice,
        samples=tuple(
            SampleView(prefix, item["step"], item["prompt"], item["text"])
            for prefix, item in samples_of(section)
        ),
        work=tuple(work_facts(report)),
        stages=stages,
        findings=tuple(pipeline_facts(pipeline, members, stages)),
        averaging=tuple(averaging_facts(services.get("collective", {}))),
        roster=roster,
        membership=tuple(membership_facts(report)),
        lending=tuple(lending_facts(report)),
        lifetime=lifetime_text(report),
        actions=tuple(actions_of(report)),
    )


def samples_of(section: ModeSection) -> list[tuple[str, SampleRow]]:
    """Return the generated samples, each with a prefix that tells them apart."""
    taught = section.get("taught_sample")
    found = [("held out: " if taught else "", section.get("sample")), ("taught: ", taught)]
    return [(prefix, item) for prefix, item in found if item]


def _saved_word(report: NodeStatus) -> str:
    """Return the saved model as an argument with its space, or an empty string."""
    result = report["run"].get("result")
    return f"{shlex.quote(result['path'])} " if result and result["path"] else ""


def _computing(task: ComputingStatus) -> str:
    """Name each key, because a later daemon may add others."""
    progress = TaskProgress(
        seconds=task["seconds"],
        layers_computed=task["layers_computed"],
        direction=task["direction"],
        layer=task["layer"],
        layers=task["layers"],
    )
    return str(progress)


def _answers(section: ModeSection) -> Answers:
    try:
        return Answers.from_plain(section.get("answers") or {})
    except SchemaError:  # absent, or from a later daemon
        return Answers(step=0)

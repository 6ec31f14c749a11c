"""What a node does, and why it does not train. The state `serving` covers training, helping and more."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from murmura.node.stored.status_view.members import MembersView
from murmura.node.stored.status_view.sections import has_exited, section_of
from murmura.node.stored.status_view.stages import Stage, paused_holder
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.shown import duration, listed
from murmura.protocols.status.mode import ModeSection
from murmura.protocols.status.node import NodeStatus
from murmura.protocols.status.remote import RemoteStatus

Tone: TypeAlias = Literal["good", "idle", "bad"]

SPARE: Final = "spare"
_BY_ROLE: Final = {"helps": "helping", "standby": SPARE}
_GOOD: Final = ("training", "finished", *_BY_ROLE.values())


@dataclass(frozen=True, slots=True, kw_only=True)
class ActivityView:
    word: str
    """`training`, `waiting`, `paused` and so on."""
    detail: str
    """The text that follows the word: for how long, and why."""
    tone: Tone
    is_finished: bool
    idle_reason: str
    """Why this node does not take part in training; empty if it does."""
    waiting_for: str
    seconds_left: float | None
    """None while the run stands still."""
    summary: str
    """The answer to whether the node is training."""


def role_text(role: str) -> str:
    """Modes other than `pipeline` report a spare as `standby`, which earlier releases expect."""
    return SPARE if role == "standby" else role


def activity(state: str, facts: ModeSection, *, healthy: bool, lacks_stage: bool = False) -> str:
    """Return the word for what a node does.

    Args:
      facts: the mode's section of the status.
    """
    if state != LifecycleState.SERVING:
        return state
    if facts.get("finished"):
        return "finished"
    if word := _BY_ROLE.get(facts.get("role", "")):
        return word
    # Short waits for other members are a part of training.
    is_advancing = healthy and facts.get("step")
    is_stalled = lacks_stage or (facts.get("waiting_for") and not is_advancing)
    if is_stalled or not facts.get("in_run"):
        return "waiting"
    return SPARE if facts.get("role") == SPARE else "training"


def remote_activity(status: RemoteStatus) -> str:
    """Return what another node does. Its public status does not say whether the run has finished."""
    state = status["state"] or ""
    if state != LifecycleState.SERVING:
        return state
    role = status.get("role") or ""
    return SPARE if role == SPARE else _BY_ROLE.get(role, "active")


def activity_of(report: NodeStatus, members: MembersView, stages: Sequence[Stage]) -> ActivityView:
    if number := report["run"].get("applying"):
        return _applying(number, report)
    section = section_of(report)
    state = report["life"]["state"]
    if has_exited(report) or (state == LifecycleState.DRAINING and _has_result(report)):
        return _ended(report)
    is_finished = bool(section.get("finished"))
    missing = [f"stage {stage.number}" for stage in stages if stage.is_missing]
    word = activity(state, section, healthy=report["healthy"], lacks_stage=bool(missing))
    waiting_for = members.named(_awaited(report, members, missing))
    stands_still = missing or is_finished or word in ("waiting", LifecycleState.PAUSED)
    seconds_left = None if stands_still else report["run"].get("seconds_left")
    reason = members.named(_reason(report))
    takes_part = is_finished or waiting_for or _has_started(state, section)
    is_idle = state == LifecycleState.PAUSED or not takes_part
    since = duration(report["life"]["since_seconds"])
    is_serving = state == LifecycleState.SERVING
    return ActivityView(
        word=word,
        detail=f"; active for {since}" if is_serving else f" for {since}: {reason}",
        tone=_tone(word, healthy=report["healthy"]),
        is_finished=is_finished,
        idle_reason=reason if is_idle else "",
        waiting_for=waiting_for,
        seconds_left=seconds_left,
        summary=_idle(report, reason) if is_idle else _progress(section, waiting_for, seconds_left),
    )


def _has_result(report: NodeStatus) -> bool:
    return bool(report["run"].get("result"))


def _ended(report: NodeStatus) -> ActivityView:
    """The process ends, so what its mode waits for no longer matters."""
    is_finished = _has_result(report)
    word = "finished" if is_finished else "stopped"
    reason = "" if is_finished else "the command that started this node resumes the run"
    return ActivityView(
        word=word,
        detail=f": {report['life']['reason']}",
        tone=_tone(word, healthy=report["healthy"]),
        is_finished=is_finished,
        idle_reason=reason,
        waiting_for="",
        seconds_left=None,
        summary=word,
    )


def _applying(number: int, report: NodeStatus) -> ActivityView:
    """Members leave and rejoin the mode meanwhile, so what it waits for is no news."""
    reason = f"applying amendment {number}"
    return ActivityView(
        word="amending",
        detail=f": {reason}",
        tone=_tone("amending", healthy=report["healthy"]),
        is_finished=False,
        idle_reason=reason,
        waiting_for="",
        seconds_left=None,
        summary=reason,
    )


def _tone(word: str, *, healthy: bool) -> Tone:
    if not healthy:
        return "bad"
    return "good" if word in _GOOD else "idle"


def _has_started(state: str, section: ModeSection) -> bool:
    step = section.get("step")
    is_loading = state in (LifecycleState.JOINING, LifecycleState.SYNCING) and not step
    return bool(section.get("up")) and step is not None and not is_loading


def _awaited(report: NodeStatus, members: MembersView, missing: Sequence[str]) -> str:
    section = section_of(report)
    if section.get("finished"):
        peers = report["services"].get("completion", {}).get("awaited", ())
        names = sorted(members.name_of(peer) for peer in peers if peer not in members.absent)
        return f"{listed(names)} to get the final model" if names else ""
    holder = paused_holder(report["services"].get("pipeline", {}), members)
    reason = holder or section.get("waiting_for")
    return reason or (f"a host for {listed(missing)}" if missing else "")


def _reason(report: NodeStatus) -> str:
    """Say why the node is in its state, and when a pause ends."""
    reason = report["life"]["reason"]
    if report["life"]["state"] != LifecycleState.PAUSED:
        return reason.removeprefix(f"{report['run']['mode']}: ")
    pausing = report["services"].get("pausing", {})
    reason = pausing.get("reason") or reason
    if (left_s := pausing.get("seconds_left")) is not None:
        return f"{reason}; resumes in {duration(left_s)}"
    needs_resume = pausing.get("needs_resume")
    if pausing.get("is_resting") or needs_resume is None:  # an earlier daemon lacks it
        return reason
    if not needs_resume:
        return f"{reason}; resumes after that"
    if report.get("has_controls"):
        return f"{reason}, until you press Resume"
    return f"{reason}; `murmura resume` ends the pause"


def _idle(report: NodeStatus, reason: str) -> str:
    step = report["services"].get("history", {}).get("step")
    if step is None or report["life"]["state"] != LifecycleState.PAUSED:
        return f"no: {reason}"
    return f"no: {reason}; {_position(step, report['run'].get('steps'))}"


def _position(step: int, steps: int | None) -> str:
    return f"step {step:,}" + (f" of {steps:,}" if steps else "")


def _progress(section: ModeSection, waiting_for: str, left_s: float | None) -> str:
    step = section.get("step")
    steps = section.get("steps")
    parts = [f"waiting for {waiting_for}"] if waiting_for else []
    if section.get("finished"):
        parts.insert(0, "finished")
    elif waiting_for:
        if left_s and step:  # a pipeline's leader always waits for something
            parts.append(f"{duration(left_s)} of training left")
    elif steps is not None and (step or 0) >= steps:
        parts.append("finishing")
    else:
        parts.append("yes" if left_s is None else f"yes, {duration(left_s)} left")
    if step is not None:
        parts.append(_position(step, steps))
    return "; ".join(parts)

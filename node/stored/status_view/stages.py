"""A pipeline's stages, with the hosts that are present."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from murmura.node.stored.status_view.members import MembersView
from murmura.protocols.status.pipeline import PipelineSection, StageRow


@dataclass(frozen=True, slots=True)
class StageFact:
    text: str
    share: float | None = None
    """The share of time that the text states, for a meter."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stage:
    number: int
    hosts: tuple[str, ...]
    facts: tuple[StageFact, ...]
    """Empty until this node has been admitted."""
    is_missing: bool
    """No member that is present has the stage's state."""
    is_bottleneck: bool


def stages_of(section: PipelineSection, members: MembersView) -> Iterator[Stage]:
    """Yield the stages of a pipeline, and nothing for other modes."""
    for number in range(len(section.get("members_by_stage", ()))):
        row = section["stages"][number] if section.get("stages") else None
        assigned = (each for each in section.get("members", ()) if each.get("stage") == number)
        peers = (host["peer_id"] for host in (row["hosts"] if row else assigned))
        hosts = tuple(peer for peer in peers if peer not in members.absent)
        limit = section.get("bottleneck")
        kind = limit["kind"] if limit and limit.get("stage") == number else None
        facts = (
            (*_facts(row, len(hosts)), *_audit_facts(section, number, len(hosts))) if row else ()
        )
        yield Stage(
            number=number,
            hosts=hosts,
            facts=facts,
            is_missing=row is not None and (not hosts or kind == "missing_host"),
            is_bottleneck=kind is not None,
        )


def paused_holder(section: PipelineSection, members: MembersView) -> str:
    """Describe the holder of a missing stage, if it is paused. The mode takes it for lost."""
    limit = section.get("bottleneck")
    if not limit or limit["kind"] != "missing_host":
        return ""
    for member in members.others:
        if member.pause and member.peer_id == limit.get("peer_id"):
            name = members.name_of(member.peer_id)
            return f"{name}, which holds stage {limit['stage']} and is {member.pause}"
    return ""


def _facts(row: StageRow, hosts: int) -> Iterator[StageFact]:
    first = row["first_layer"]
    last = first + row["layers"] - 1
    yield StageFact(f"layers {first}-{last}" if last > first else f"layer {first}")
    if hosts and (busy := row["busy_share"]) is not None:
        yield StageFact(f"busy {busy:.0%}", busy)
    if hosts and (link := row["link_share"]):
        yield StageFact(f"uploading {link:.0%}", link)
    if copies := row["copies"]:
        noun = "copy" if copies == 1 else "copies"
        yield StageFact(f"{copies} {noun} of step {row['copy_step']:,}")
    elif hosts < 2:
        yield StageFact("exists only once" if hosts else "no copy")


def _audit_facts(section: PipelineSection, stage: int, hosts: int) -> Iterator[StageFact]:
    """Replicas check each other, so a run without audits has only its lone hosts unchecked."""
    if not (audits := section.get("audits")):
        if hosts == 1 and len(section["stages"]) > 1:
            yield StageFact("not audited")
    elif (row := audits["stages"][stage])["needed"]:
        if row["audited_step"] is not None:
            yield StageFact(f"audited to step {row['audited_step']:,}")
        else:
            yield StageFact("not audited" if row["obstacle"] else "not audited yet")

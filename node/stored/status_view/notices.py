"""Everything in a status that needs the operator's attention, most urgent first."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import groupby
from typing import Final, Literal

from murmura.node.stored.status_view.activity import ActivityView
from murmura.node.stored.status_view.members import Away, MembersView
from murmura.node.stored.status_view.sections import section_of
from murmura.protocols.network.reach import NO_WAY_IN
from murmura.protocols.shown import counted, listed
from murmura.protocols.status.mode import SuspectRow
from murmura.protocols.status.node import NodeStatus, Sections

_FURTHER_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class Notice:
    kind: Literal["problem", "address", "warning", "member", "suspect"]
    """Only a `problem` makes this node unhealthy. An `address` could not be dialled."""
    text: str
    is_quoted: bool = False
    """A peer wrote the text, so the commands in it are not meant for this node."""


def problems_of(report: NodeStatus) -> list[str]:
    """Return each problem as one line."""
    return [" ".join(reason.split()) for reason in report["unhealthy_reasons"]]


def notices_of(
    report: NodeStatus, members: MembersView, activity: ActivityView
) -> Iterator[Notice]:
    for problem in report["unhealthy_reasons"]:
        yield Notice("problem", members.named(problem))
    presence = report["services"].get("presence", {})
    have_stopped = members.away and all(each.has_stopped for each in members.away)
    needs_nobody = presence.get("others_left") or have_stopped or activity.is_finished
    is_settled = report["network"]["peers"] or needs_nobody
    is_resting = report["services"].get("pausing", {}).get("is_resting")
    if not (report["healthy"] and (is_settled or is_resting)):
        for failure in dict.fromkeys(failed_dials(report["services"], members.away)):
            yield Notice("address", failure)
    if not activity.is_finished and (further := further_text(members)):
        yield Notice("warning", further)
    for warning in filter(None, _warnings(report)):
        yield Notice("warning", members.named(warning))
    for member in members.others:
        if member.problem:
            text = f"{members.name_of(member.peer_id)} reports: {members.named(member.problem)}"
            yield Notice("member", text, is_quoted=True)
    for row in section_of(report).get("suspects", ()):
        yield Notice("suspect", _suspect(row, members))


def abridged(notices: Iterable[Notice], most: int) -> Iterator[Notice]:
    """Keep at most `most` of each kind of notice whose number grows with the run, and count the rest."""
    for kind, group in groupby(notices, key=lambda notice: notice.kind):
        found = list(group)
        if kind not in ("problem", "warning") and len(found) > most + 1:
            rest = f"{len(found) - most} more; `murmura status --all` lists them"
            found[most:] = [Notice(kind, rest)]
        yield from found


def further_text(members: MembersView) -> str:
    """Tell an inviter who may have trained on without it."""
    labels = [each.label for each in members.away if each.may_be_further]
    if members.others or not labels:
        return ""
    return (
        f"{listed(labels[:_FURTHER_MAX])} may have trained further;"
        " this node catches up once theirs is running and connects"
    )


def failed_dials(services: Sections, away: Iterable[Away] = ()) -> Iterator[str]:
    labels = {each.peer_id: each.label for each in away}
    for dialled in services.get("joining", {}).get("dialled", ()):
        if not dialled["ok"]:
            who = labels.get(dialled["address"].rpartition("/")[2], dialled["address"])
            yield f"{who}: {dialled['reason']}"


def _warnings(report: NodeStatus) -> Iterator[str | None]:
    yield from section_of(report).get("warnings", ())
    services = report["services"]
    yield from services.get("pausing", {}).get("warnings", ())
    yield services.get("team", {}).get("warning")
    yield services.get("relay", {}).get("problem")
    yield services.get("history", {}).get("problem")
    yield services.get("contributions", {}).get("problem")
    if report["network"].get("no_way_in"):
        yield NO_WAY_IN
    if restarts := report["network"].get("transport", {}).get("memory_restarts"):
        yield (
            f"the transport was restarted {counted(restarts, 'time')} at its memory limit;"
            " `murmura run --transport-memory-max-mb MB` changes it"
        )


def _suspect(row: SuspectRow, members: MembersView) -> str:
    """A suspect keeps its full ID, because it may have taken another member's name."""
    peer = row["peer_id"]
    who = f"{members.names[peer]} ({peer})" if peer in members.names else peer
    if (rounds := row.get("suspended_rounds")) is None:
        return f"{who}: {row['reason']}; {row.get('effect', 'this node refuses its models')}"
    effect = f"suspended, rounds left: {rounds}" if rounds else "ignored in this node's shard"
    return f"{who}: {row['reason']}; {effect}"

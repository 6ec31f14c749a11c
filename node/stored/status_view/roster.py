"""What each member contributes, and when the run ends. `status`, `top` and the page all show this."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from murmura.node.stored.status_view.activity import SPARE, ActivityView, role_text
from murmura.node.stored.status_view.facts import Fact
from murmura.node.stored.status_view.members import MembersView, ago, by_name
from murmura.node.stored.status_view.sections import has_exited, section_of
from murmura.protocols.member.end_date import Worker, seconds_to_end
from murmura.protocols.member.pausing import MINUTES, Hours
from murmura.protocols.status.node import NodeStatus

_IDLE_ROLES: Final = (SPARE, "helps")
_RETURNS_WITHIN_S: Final = 2 * 86_400
"""A member with hours that has been absent for longer is not expected back."""
_DATED_S: Final = 3600.0
"""A nearer end is clear from the time left."""
_FORESEEABLE_S: Final = 10 * 365 * 86_400.0
_SAVING_MIN: Final = 0.01
_NAMED_MAX: Final = 8
_LEADERS: Final = 3
"""Only these are named in a larger group."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RosterRow:
    peer_id: str
    name: str
    role: str
    """Empty if it is unknown, or if the member is absent."""
    absence: str
    """`left 3 h 5 min ago`, `last seen ...` or `paused`; empty if it takes part."""
    has_left: bool
    per_second: float | None
    total: int
    unconfirmed: int
    """The part of `total` that no other member has recorded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Roster:
    unit: str
    rows: tuple[RosterRow, ...]
    """The largest contribution first."""
    ends_unix_s: int | None
    another_machine_saves: float | None
    outlook: tuple[Fact, ...]
    """The last two as text."""

    @property
    def per_second(self) -> float:
        return sum(row.per_second or 0.0 for row in self.rows)


def roster_of(report: NodeStatus, members: MembersView, activity: ActivityView) -> Roster:
    rows = _rows(report, members, is_finished=activity.is_finished)
    now_s = datetime.fromisoformat(report["time"]).timestamp()
    workers = list(_workers(report, rows, now_s))
    left_s = activity.seconds_left and seconds_to_end(activity.seconds_left, workers, now_s)
    ends_s = round(now_s + left_s) if left_s and left_s < _FORESEEABLE_S else None
    saves = None if activity.is_finished else section_of(report).get("another_machine_saves")
    outlook = []
    if ends_s and ends_s >= now_s + _DATED_S:
        has_hours = any(worker.hours for worker in workers)
        outlook.append(Fact("ends", _date(ends_s, now_s) + has_hours * ", given members' hours"))
    if saves is not None:
        outlook.append(Fact("more help", _saving(saves)))
    return Roster(
        unit=report["services"].get("contributions", {}).get("unit", "samples"),
        rows=rows,
        ends_unix_s=ends_s,
        another_machine_saves=saves,
        outlook=tuple(outlook),
    )


def roster_facts(roster: Roster, own_id: str) -> Iterator[Fact]:
    """Yield a line for each of the largest contributors and this node, and then the outlook."""
    rows = roster.rows
    count = _NAMED_MAX if len(rows) <= _NAMED_MAX else _LEADERS
    named = [row for rank, row in enumerate(rows) if rank < count or row.peer_id == own_id]
    lines = [f"{row.name}: {', '.join(_remarks(row, roster.unit))}" for row in named]
    if len(rows) > len(named):
        lines.append(f"{len(rows) - len(named)} more; `murmura top` lists them")
    if any(row.total or row.has_left for row in rows):
        yield from (Fact("" if number else "work", line) for number, line in enumerate(lines))
    yield from roster.outlook


def speed_text(per_second: float) -> str:
    return f"{per_second:,.0f}" if per_second >= 100 else f"{per_second:.3g}"


def _remarks(row: RosterRow, unit: str) -> Iterator[str]:
    """Nobody confirms the work of a member that trains alone, which must not read as a rejection."""
    if state := row.absence or row.role:
        yield state
    if row.per_second is not None:
        yield f"{speed_text(row.per_second)} {unit}/s"
    total = f"{row.total:,} {unit}"
    if row.unconfirmed:
        is_all = row.unconfirmed >= row.total
        total += " (self-reported)" if is_all else f" ({row.unconfirmed:,} unconfirmed)"
    yield total


def _rows(report: NodeStatus, members: MembersView, *, is_finished: bool) -> tuple[RosterRow, ...]:
    section = section_of(report)
    services = report["services"]
    has_ended = has_exited(report)
    presence = services.get("presence", {})
    work = {r["peer_id"]: r for r in services.get("contributions", {}).get("contributors", ())}
    left = {row["peer_id"]: row["seconds_ago"] for row in presence.get("left", ())}
    roles = {row["peer_id"]: row.get("role", "") for row in section.get("members", ())}
    roles[members.own_id] = roles.get(members.own_id) or section.get("role", "")
    absences = {
        **dict.fromkeys(work, "not connected"),
        **{
            r["peer_id"]: f"last seen {ago(r['seconds_ago'])}"
            for r in presence.get("last_contacts", ())
        },
        **{member.peer_id: member.pause for member in members.others},
        **{peer: f"left {ago(seconds)}" for peer, seconds in left.items()},
        members.own_id: "paused" if services.get("pausing", {}).get("paused") else "",
    }

    def row(peer: str) -> RosterRow:
        its = work.get(peer)
        total = its.get("total", its["accepted"] + its["unconfirmed"]) if its else 0
        is_working = its and not (absences[peer] or its.get("is_idle") or is_finished or has_ended)
        role = role_text(roles.get(peer, ""))
        return RosterRow(
            peer_id=peer,
            name=members.name_of(peer),
            role="" if absences[peer] or has_ended or (is_finished and role == "trains") else role,
            absence=absences[peer],
            has_left=peer in left,
            per_second=its.get("per_second") if its and is_working else None,
            total=total,
            unconfirmed=total - its["accepted"] if its and its["unconfirmed"] else 0,
        )

    return tuple(sorted(map(row, by_name(absences, members.names)), key=lambda row: -row.total))


def _workers(report: NodeStatus, rows: Sequence[RosterRow], now_s: float) -> Iterator[Worker]:
    """An absent member counts if its hours explain its absence, and it has no stage to regain."""
    services = report["services"]
    presence = services.get("presence", {})
    work = {r["peer_id"]: r for r in services.get("contributions", {}).get("contributors", ())}
    stages = {r["peer_id"]: r.get("stage") for r in services.get("pipeline", {}).get("members", ())}
    absent_s = {row["peer_id"]: row["seconds_ago"] for row in presence.get("last_contacts", ())}
    hours = {row["peer_id"]: row["minutes_utc"] for row in presence.get("hours", ())}
    for row in rows:
        peer = row.peer_id
        stage = stages.get(peer) if stages else 0
        if stage is None or not row.total or row.has_left or row.role in _IDLE_ROLES:
            continue
        worker = Worker(
            is_working=not (row.absence or work[peer].get("is_idle")),
            speed=work[peer].get("per_second"),
            hours=[Hours(begin, end) for begin, end in hours.get(peer, ())],
            stage=stage,
        )
        is_off = not worker.works_at(int(now_s // 60) % MINUTES)
        if worker.is_working or (is_off and absent_s.get(peer, 0) < _RETURNS_WITHIN_S):
            yield worker


def _date(unix_s: float, now_s: float) -> str:
    """`about Sat 9 Jan 14:30`, in this machine's time zone."""
    local = time.localtime(unix_s)
    last = "%H:%M" if unix_s < now_s + 30 * 86_400 else "%Y"
    return time.strftime(f"about %a {local.tm_mday} %b {last}", local)


def _saving(share: float) -> str:
    if share < _SAVING_MIN:
        return "another machine would not make this run faster"
    return f"another machine like these would save about {share:.0%} of the remaining time"

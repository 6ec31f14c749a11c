"""The view of other nodes' public statuses, which `murmura top` lists."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from murmura.node.stored.status_view.activity import remote_activity, role_text
from murmura.node.stored.status_view.members import name_of
from murmura.node.stored.status_view.roster import Roster, RosterRow, speed_text
from murmura.node.stored.status_view.view import StatusView
from murmura.protocols.shown import shown_all
from murmura.protocols.status.remote import TopRow


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeRow:
    """One node. No string in it has a control character."""

    address: str
    name: str
    activity: str
    """What the node does, or why that is unknown."""
    responds: bool = False
    has_details: bool = False
    seconds: float | None = None
    run_name: str | None = None
    mode: str | None = None
    role: str | None = None
    step: int | None = None
    peers: int | None = None
    work: str | None = None
    speed: str | None = None
    has_left: bool = False
    problem: str | None = None
    """In the node's own words."""


def rows_of(nodes: Sequence[TopRow], roster: Roster | None = None) -> list[NodeRow]:
    """Interpret the `nodes` of `murmura top --json`, with the local node's roster if there is one."""
    if roster is None:
        accepted = _accepted(nodes)
        return [replace(_row(shown_all(n)), work=accepted.get(_peer_id(n))) for n in nodes]
    rows = {_peer_id(node): _row(shown_all(node)) for node in nodes}
    for member in roster.rows:
        unasked = NodeRow(address=f"/p2p/{member.peer_id}", name=member.name, activity="")
        rows[member.peer_id] = _completed(rows.get(member.peer_id, unasked), member, roster.unit)
    return list(rows.values())


def own_row(view: StatusView) -> NodeRow:
    """Return a node's row from its own status."""
    own_id = view.members.own_id
    row = NodeRow(
        address=f"/p2p/{own_id}",
        name=view.members.name_of(own_id),
        activity=view.activity.word,
        responds=True,
        has_details=True,
        run_name=view.run_name,
        mode=view.mode,
        step=view.figures.step,
        peers=view.figures.members,
    )
    member = next(each for each in view.roster.rows if each.peer_id == own_id)
    return _completed(row, member, view.roster.unit)


def _completed(row: NodeRow, member: RosterRow, unit: str) -> NodeRow:
    row = replace(
        row,
        role=member.role or row.role,
        work=f"{member.total:,} {unit}" if member.total else None,
        speed=None if member.per_second is None else speed_text(member.per_second),
    )
    if row.responds:
        return row
    activity = member.absence or row.activity or "not asked"
    return replace(row, name=member.name, activity=activity, has_left=member.has_left)


def _row(node: TopRow) -> NodeRow:
    status = node["status"]
    own_name = status.get("name") if status else None
    name = own_name or node.get("name") or name_of(_peer_id(node), {})
    row = NodeRow(address=node["address"], name=name, activity="")
    if status is None:
        return replace(row, activity=node["problem"] or "")
    if status["state"] is None:
        return replace(row, activity="up; its run is private", responds=True)
    return replace(
        row,
        activity=remote_activity(status),
        responds=True,
        has_details=True,
        seconds=status["state_seconds"],
        run_name=status["run_name"],
        mode=status["mode"],
        role=status["role"] and role_text(status["role"]),
        step=status["step"],
        peers=status["peers"],
        problem=node.get("reported_problem"),
    )


def _accepted(rows: Sequence[TopRow]) -> dict[str, str]:
    """Return the median of what the other nodes have recorded for each peer."""
    statuses = {_peer_id(row): row["status"] for row in rows if row["status"]}
    figures: dict[str, list[tuple[int, str]]] = {}
    for witness, status in statuses.items():
        table = status.get("contributions", {})
        for peer, entry in {e["peer_id"]: e for e in table.get("contributors", ())}.items():
            is_same_run = statuses.get(peer, status)["run"] == status["run"]
            if peer != witness and is_same_run:
                figures.setdefault(peer, []).append((entry["accepted"], table["unit"]))
    medians = {peer: sorted(found)[(len(found) - 1) // 2] for peer, found in figures.items()}
    return {peer: f"{count:,} {unit}" for peer, (count, unit) in medians.items()}


def _peer_id(row: TopRow) -> str:
    return row["address"].rpartition("/")[2]

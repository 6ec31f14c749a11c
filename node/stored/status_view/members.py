"""The members that are present, and what they are called."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from murmura.node.stored.status_view.sections import section_of
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.shown import counted, duration
from murmura.protocols.status.node import NodeStatus
from murmura.protocols.status.services import LastContactRow, SelfReportRow

_NAMED_MAX: Final = 8
_RESTART_S: Final = 30.0
"""A shorter absence may be a restart of either node."""
_SKEW_MIN_S: Final = 0.5
_COMMAND_OR_SHORT_ID: Final = re.compile(r"`[^`]*`|\b\w{8}\b")


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberView:
    peer_id: str
    label: str
    """The name, with remarks such as `(paused)`."""
    takes_part: bool
    """The mode lists this member, as it does not list a helper."""
    problem: str
    """In the member's own words."""
    pause: str
    """`paused`, with the time left if it is known; empty unless it is paused."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Away:
    peer_id: str
    label: str
    """The name, and the time since the last contact."""
    may_be_further: bool
    has_stopped: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class MembersView:
    own_id: str
    others: tuple[MemberView, ...]
    absent: tuple[str, ...]
    """The IDs of peers that have left or died. A mode may list them for minutes."""
    names: dict[str, str]
    summary: str
    away: tuple[Away, ...] = ()
    """The absent members that may return, the most recent first."""

    def name_of(self, peer: str) -> str:
        return name_of(peer, self.names)

    def named(self, text: str) -> str:
        """Replace short IDs with names, except in the commands that the text suggests."""
        names = {name_of(peer, {}): name for peer, name in self.names.items()}
        return _COMMAND_OR_SHORT_ID.sub(lambda match: names.get(match[0], match[0]), text)


def name_of(peer: str, names: Mapping[str, str]) -> str:
    """Return a peer's display name, or else its short ID."""
    return names.get(peer) or peer[-8:]


def by_name(peers: Iterable[str], names: Mapping[str, str]) -> list[str]:
    """Sort peers by their display names, with the unnamed ones last."""
    return sorted(peers, key=lambda peer: (peer not in names, names.get(peer, ""), peer))


def members_of(report: NodeStatus) -> MembersView:
    own_id = report["node"]["peer_id"]
    names = _names(report)
    presence = report["services"].get("presence", {})
    absent = tuple(row["peer_id"] for row in presence.get("absent", ()))
    reports = {row["peer_id"]: row for row in presence.get("reports", ())}
    listed = {row["peer_id"] for row in section_of(report).get("members", ())}

    def member(peer: str) -> MemberView:
        reported = reports.get(peer)
        pause = _pause(reported) if reported else ""
        problem = reported.get("problem") if reported else None
        remarks = [pause] if pause else []
        remarks += ["relayed"] if peer in report["network"].get("relayed_peers", ()) else []
        return MemberView(
            peer_id=peer,
            label=name_of(peer, names) + (f" ({', '.join(remarks)})" if remarks else ""),
            takes_part=peer in listed and not pause,
            pause=pause,
            problem=problem or "",
        )

    others = tuple(map(member, by_name({*listed, *reports} - {own_id, *absent}, names)))
    summary = ", ".join([names[own_id], *_company(report, others), *_skew(report)])
    uptime_s = report["node"]["uptime_seconds"]
    away = tuple(_away(row, names, uptime_s) for row in presence.get("last_contacts", ()))
    return MembersView(
        own_id=own_id, others=others, absent=absent, names=names, summary=summary, away=away
    )


def ago(seconds: int) -> str:
    if seconds < 60:
        return "under a minute ago"
    return f"{duration(60 * (seconds // 60)).removesuffix(' 0 s')} ago"


def _away(row: LastContactRow, names: Mapping[str, str], uptime_s: float) -> Away:
    """A member can have got ahead only while this node was not running."""
    seconds = row["seconds_ago"]
    return Away(
        peer_id=row["peer_id"],
        label=f"{name_of(row['peer_id'], names)} (last contact {ago(seconds)})",
        may_be_further=row["may_be_further"] and seconds >= max(_RESTART_S, uptime_s),
        has_stopped=row.get("has_stopped", False),
    )


def _pause(reported: SelfReportRow) -> str:
    if reported.get("state") != LifecycleState.PAUSED:
        return ""
    if (left_s := reported.get("pause_seconds_left")) is None:
        return "paused"
    return f"paused for about {duration(60 * max(1, round(left_s / 60)))} more"


def _names(report: NodeStatus) -> dict[str, str]:
    """The table of contributions also names the members that left before this node started."""
    node = report["node"]
    credited = report["services"].get("contributions", {}).get("contributors", ())
    return {
        **{row["peer_id"]: row["name"] for row in credited if row["name"]},
        **report["network"].get("names", {}),
        node["peer_id"]: node.get("name") or "this node",
    }


def _company(report: NodeStatus, others: tuple[MemberView, ...]) -> list[str]:
    network = report["network"]
    presence = report["services"].get("presence", {})
    if presence.get("others_left") and not others:
        return ["the other members have left"]
    if (alone := network.get("alone_since")) and not presence.get("reports"):
        elapsed = datetime.fromisoformat(report["time"]) - datetime.fromisoformat(alone)
        return [f"alone for {duration(elapsed.total_seconds())}"]
    if others:
        more = [f"{len(others) - _NAMED_MAX} more"] if len(others) > _NAMED_MAX else []
        return [member.label for member in others[:_NAMED_MAX]] + more
    if peers := presence.get("responding", network["peers"]):
        return [f"{counted(peers, 'peer')} connected"]
    return ["no other member responds" if presence.get("absent") else "no other members yet"]


def _skew(report: NodeStatus) -> list[str]:
    skew_s = report["network"]["clock_skew_seconds"] or 0.0
    return [f"clock off by {skew_s:+.1f} s"] if abs(skew_s) >= _SKEW_MIN_S else []

"""What a lender wants to know about the machine, and which actions apply now."""

from __future__ import annotations

from collections.abc import Iterator

from murmura.node.stored.status_view.facts import Fact
from murmura.node.stored.status_view.sections import has_exited
from murmura.protocols.shown import counted, duration, listed, size_text
from murmura.protocols.status.node import NodeStatus


def lending_facts(report: NodeStatus) -> Iterator[Fact]:
    """Describe the team's queue, and this machine's hours and traffic."""
    team = report["services"].get("team", {})
    if queue := team.get("queued") or team.get("upcoming"):
        yield Fact("team", f"run {team['number']}; queued: {', '.join(queue)}")
    elif team.get("following"):
        yield Fact("team", f"run {team['number']}; this node follows the owner's later runs")
    pausing = report["services"].get("pausing", {})
    if hours := ", ".join(pausing.get("hours", ())):
        waiver = "; ignored until they next begin" if pausing["hours_waived"] else ""
        yield Fact("hours", hours + waiver)
    network = report["network"]
    if network.get("sent_bytes"):
        sent, received = size_text(network["sent_bytes"]), size_text(network["received_bytes"])
        uptime = duration(report["node"]["uptime_seconds"])  # a pause restarts the node
        yield Fact("traffic", f"{sent} sent and {received} received in the last {uptime}")
    if "month_bytes" in pausing:
        used, most = size_text(pausing["month_bytes"]), size_text(pausing["month_bytes_max"])
        yield Fact("allowance", f"{used} of {most} used this month")


def lifetime_text(report: NodeStatus) -> str:
    lifetime = report["services"].get("contributions", {}).get("lifetime", {})
    amounts = [f"{amount:,} {unit}" for unit, amount in lifetime.get("work", {}).items()]
    return f"{listed(amounts)} in {counted(lifetime['runs'], 'run')}" if amounts else ""


def actions_of(report: NodeStatus) -> Iterator[str]:
    """Name the commands that would change whether the node trains."""
    if has_exited(report):
        return
    pausing = report["services"].get("pausing", {})
    yield "resume" if pausing.get("is_manual") else "pause"
    if pausing.get("outside_hours") and not pausing["hours_waived"]:
        yield "train_now"

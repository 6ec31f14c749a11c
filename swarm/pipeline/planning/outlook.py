"""What the members' reports suggest for a running pipeline. Pure arithmetic."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.amendment import Recut
from murmura.protocols.pipeline.performance import Performance
from murmura.protocols.pipeline.view import Record
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.planning.arranging import Arranger, recuts_itself
from murmura.swarm.pipeline.planning.bottleneck import can_recut
from murmura.swarm.pipeline.planning.machines import machines_of


@dataclass(frozen=True, slots=True, kw_only=True)
class Outlook:
    other_hosts: Recut | None = None
    """The present stages with better hosts."""
    recut: Recut | None = None
    """Other stages that would be faster still."""
    speedup: float = 1.0
    """Of a step after that recut."""
    another_machine_saves: float | None = None


def outlook_of(
    run: RunSpec,
    record: Record,
    reports: Mapping[PeerID, Performance],
    step_s: float,
    plans: tuple[Recut, ...] = (),
) -> Outlook:
    """Nothing is suggested unless all hosts stay, and every stage has been timed.

    Args:
      plans: The leader's, which win ties.
    """
    known = dict(_placed(record, reports))
    steps_left = run.training.steps - record.step
    machines = machines_of(run, known, step_s)
    staying = {machine.peer for machine in machines}
    timed = {m.stage for m in record.view.hosts if m.peer in known and known[m.peer].timing}
    if not (step_s and steps_left > 0 and staying >= {m.peer for m in record.view.hosts}):
        return Outlook()
    arranger = Arranger(run, machines, steps_left, step_s)
    present = arranger.present
    if len(timed) < len(present.layers):
        return Outlook()
    planned = {plan.layers != present.layers: plan for plan in plans}
    hosts = arranger.best(may_recut=False, planned=planned.get(False))
    best = arranger.best(may_recut=can_recut(run), planned=planned.get(True))
    return Outlook(
        other_hosts=hosts.layout if hosts.layout != present else None,
        recut=best.layout if best.layout.layers != present.layers else None,
        speedup=steps_left * step_s / best.seconds,
        another_machine_saves=arranger.another_machine_saves(may_recut=recuts_itself(run)),
    )


def is_prepared(plan: Recut, record: Record, reports: Mapping[PeerID, Performance]) -> bool:
    """Return whether all planned hosts are members, and have the base weights of their layers."""
    for peer in (peer for hosts in plan.hosts for peer in hosts):
        offer = reports[peer].offer if peer in reports and peer in record.view else None
        if offer is None or planned_span(plan, peer) not in offer.prepared:
            return False
    return True


def planned_span(plan: Recut, peer: PeerID) -> tuple[int, int] | None:
    """Return the start and stop of the layers that a plan gives to a peer."""
    for stage, hosts in enumerate(plan.hosts):
        if peer in hosts:
            return sum(plan.layers[:stage]), sum(plan.layers[: stage + 1])
    return None


def _placed(
    record: Record, reports: Mapping[PeerID, Performance]
) -> Iterator[tuple[PeerID, Performance]]:
    """Yield the reports with the record's stages. A spare counts once its link is measured."""
    for member in record.members:
        report = reports.get(member.peer)
        if report is not None and not member.is_spare:
            yield member.peer, replace(report, stage=member.stage)
        elif report is not None and report.offer is not None and report.offer.upload_bytes_s:
            yield member.peer, replace(report, stage=None)

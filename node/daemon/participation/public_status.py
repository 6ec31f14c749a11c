"""What a node tells others about its part in a run."""

from __future__ import annotations

from dataclasses import asdict

from murmura.node.daemon.participation.participation import Participation
from murmura.protocols.run.leaving import LEAVING
from murmura.protocols.run.public import DetailedStatus, PublicStatus
from murmura.protocols.wire.replies import SOFTWARE_VERSION


def public_status(participation: Participation) -> PublicStatus:
    """Return the status for anyone (public run) or invitees (private run). O(1), as anyone may call."""
    machine = participation.machine
    spec = participation.membership.spec
    snapshot = machine.lifecycle.snapshot
    progress = participation.progress()
    return PublicStatus(
        software=SOFTWARE_VERSION,
        state=LEAVING if participation.is_leaving else snapshot.state.value,
        state_seconds=round(machine.lifecycle.since_seconds, 1),
        run=participation.membership.run_id if spec else None,
        run_name=spec.name if spec else None,
        mode=spec.mode if spec else None,
        in_run=progress.in_run,
        role=progress.role,
        step=progress.step,
        peers=snapshot.peers,
        time_s=machine.clock.unix_s(),
    )


def detailed_status(participation: Participation) -> DetailedStatus:
    """Return the public status with the members' contributions."""
    brief = asdict(public_status(participation))
    return DetailedStatus(**brief, contributions=participation.contributions)

"""What `murmura status` reports of a pipeline peer."""

from __future__ import annotations

from murmura.protocols.pipeline.view import Member, View
from murmura.protocols.status.pipeline import HostingStatus, MembershipStatus, StageMemberRow
from murmura.swarm.pipeline.peer import PipelinePeer
from murmura.swarm.runtime.hosting.compute import ComputeThread


def membership_status(peer: PipelinePeer) -> MembershipStatus:
    ledger = peer.ledger
    return {
        "stage": ledger.stage,
        "member": ledger.member is not None,
        "synced": ledger.synced,
        "index": ledger.record.index if ledger.record is not None else None,
        "lead": str(ledger.leader_peer) if ledger.leader_peer is not None else None,
        "leading": ledger.lead is not None,
        "asked_to_stay": ledger.leaving and ledger.asked_to_stay,
        "members_by_stage": [len(ledger.view.replicas(s)) for s in range(peer.settings.stages)],
        "members": [_member_row(member, ledger.view) for member in ledger.view.members],
        "training": not (peer.trainer.paused or peer.trainer.halted),
        "microbatches_in_flight": sum(
            1 for route in peer.trainer.routes.values() if not route.finished
        ),
        "tensors_held_bytes": peer.shell.bytes_held + peer.direct_transfer.used_bytes,
        "expulsions": peer.expulsions,
        "members_found_false": peer.found_false,
        "state_fetched_bytes": peer.state.fetched_bytes,
        "state_fetch_seconds": peer.state.fetch_seconds,
    }


def _member_row(member: Member, view: View) -> StageMemberRow:
    if member.is_spare:
        return {"peer_id": str(member.peer), "stage": None, "role": "spare"}
    role = f"stage {member.stage}"
    if member != view.senior(member.stage):
        role = f"replica of {role}"
    return {"peer_id": str(member.peer), "stage": member.stage, "role": role}


def hosting_status(peer: PipelinePeer, compute: ComputeThread) -> HostingStatus:
    if peer.host is None:
        return {}
    ledger = peer.ledger
    counters = peer.counters
    return {
        "calls_served": counters.served,
        "calls_refused": counters.refused,
        "microbatches_counted": counters.counted,
        "counting_step": ledger.tally.step,
        "microbatches_counted_in_step": ledger.tally.counted.bit_count(),
        "microbatches_per_second_alone": round(peer.host.microbatches_per_second, 3),
        "queue": compute.waiting,
        "compute_busy_seconds": round(compute.stats.busy_s, 3),
    }

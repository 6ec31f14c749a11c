"""Chooses the parts of a run's peer and puts them together. Nothing else tests for a variant."""

from __future__ import annotations

import functools
import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.state import PeerOptions
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.protocols.wire.links import DIRECT_BYTES_PER_S, RELAYED_FACTOR
from murmura.swarm.collective.defences.audit import Audit
from murmura.swarm.collective.defences.base import Defence
from murmura.swarm.collective.defences.screening import Screening
from murmura.swarm.collective.hooks import CollectiveHooks
from murmura.swarm.collective.methods.base import OuterMethod
from murmura.swarm.collective.peer import CollectivePeer
from murmura.swarm.collective.replica.inner import InnerLoop
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.collective.replica.slopes import SlopeLoop
from murmura.swarm.collective.replica.verified import VerifiedLoop
from murmura.swarm.collective.workloads.base import Workload
from murmura.swarm.collective.workloads.fixed import FixedWorkload, QuotaWorkload
from murmura.swarm.collective.workloads.planned import PlannedWorkload
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.averaging.all_reduce import Averager
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.whole_model.peer import RunBatch


@dataclass(frozen=True, slots=True)
class Parts:
    """A replica, and the constructors of the parts that are renewed when its peer restarts."""

    replica: Replica
    workload: Callable[[RunContext, Replica, Averager, PeerOptions], Workload]
    defence: Callable[[RunContext, Resources, Replica], Defence] = Screening
    averager: Callable[..., Averager] = Averager
    is_judge: Callable[[PeerID], bool] = lambda peer: False
    """Whether a peer's verdicts on others count. It is known before the peer starts."""


def choose_parts(
    learner: Learner,
    run: RunSpec,
    me: PeerID,
    folder: Path | None = None,
    spare_bytes: int | None = None,
) -> Parts:
    """Return the parts for a model that the daemon trains. On the compute thread."""
    spec = run.settings(CollectiveSpec)
    if run.security.verify:
        loop = VerifiedLoop(learner, run, learner.task, me)
        replica = Replica(learner, spec, inner=loop)
        audit = functools.partial(Audit, loop=loop)
        return Parts(replica, FixedWorkload, audit, is_judge=loop.is_judge)
    inner = InnerLoop(learner) if spec.traits.needs_gradients else SlopeLoop(learner, run, me)
    replica = Replica(learner, spec, folder=folder, spare_bytes=spare_bytes, inner=inner)
    if learner.quota is None:
        return parts_around(replica)
    return Parts(replica, functools.partial(QuotaWorkload, learner.quota))


def parts_around(replica: Replica) -> Parts:
    """Return the parts for shared data, or for a script's."""
    return Parts(replica, PlannedWorkload if replica.spec.recipe else FixedWorkload)


def open_peer(
    context: RunContext,
    resources: Resources,
    parts: Parts,
    hooks: CollectiveHooks,
    *,
    founds: bool,
    kept: bool,
    has_data: bool = True,
    run_batch: RunBatch | None = None,
) -> CollectivePeer:
    """Build a peer. With `kept`, it resumes from the replica's state instead of the initial one."""
    replica = parts.replica
    me = context.me
    averager_rng, core_rng = (random.Random(context.rng.getrandbits(64)) for _ in range(2))
    can_defend = has_data or context.run.security.verify
    defence = parts.defence(context, resources, replica) if can_defend else Defence()
    averager = parts.averager(
        me,
        resources.caller,
        resources.codec,
        committer=defence.committer,
        rng=averager_rng,
        look=hooks.look,
        bandwidth=lambda: DIRECT_BYTES_PER_S / (RELAYED_FACTOR if context.is_relayed(me) else 1.0),
        **averager_options(context.run, replica.outer),
    )
    resources.caller.on_unreachable = averager.lost

    def is_member(peer: PeerID) -> bool:
        return replica.ancestry.knows(member_name(peer))

    options = PeerOptions(
        rng=core_rng,
        founds=founds,
        is_amended=context.run.amendment is not None,
        kept=kept,
        was_alone=context.was_alone(),
        verified=not replica.inner.keeps_progress,
        halts=replica.learner.halts,
        has_data=has_data,
        has_begun=context.has_begun,
        is_known=defence.is_used,
        is_member=is_member if defence.computes_loss else None,
        failover_s=context.run.deadlines.failover_s or math.inf,
        step=replica.step,
        fragments=replica.kept(),
    )
    return CollectivePeer(
        context,
        resources,
        hooks,
        replica=replica,
        workload=parts.workload(context, replica, averager, options),
        defence=defence,
        averager=averager,
        has_data=has_data,
        run_batch=run_batch,
    )


def averager_options(run: RunSpec, method: OuterMethod) -> dict[str, Any]:
    """Return the arguments of `Averager` that all peers of a run have in common."""
    spec = run.settings(CollectiveSpec)
    return {
        "spec": spec.averaging,
        "codec": method.codec or spec.codec,
        "combine": method.combine,
        "gathers": spec.traits.gathers,
        "clips": spec.aggregate == "clip",
        "bandwidth_max": DIRECT_BYTES_PER_S,
        "compact": True,
        "bounded": bool(spec.recipe) or run.has_own_data,
    }

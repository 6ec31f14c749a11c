"""Fits an outer state to a run whose length an amendment has changed."""

from __future__ import annotations

import hashlib
from dataclasses import replace

from murmura.protocols.collective.messages import HISTORY_MAX
from murmura.protocols.collective.plan import to_bytes
from murmura.protocols.collective.planner import exceeds, resumed_plan
from murmura.protocols.collective.settings import budget_of
from murmura.protocols.collective.state import LAST_ROUNDS_MAX
from murmura.protocols.run import RunSpec
from murmura.swarm.collective.replica.history import History


def fitted(history: History, run: RunSpec) -> History:
    """Return the history with which a state continues. All members that hold it get the same.

    A state from beyond the end of a shortened run becomes its final model.
    """
    steps = run.training.steps
    version = history.version
    plan = history.plan
    if plan and plan.version <= version < steps:  # the same for every extension of a finished run
        return replace(history, plan=resumed_plan(budget_of(run), plan, version))
    misfits = plan and (exceeds(budget_of(run), plan) or plan.version < min(version, steps))
    if misfits or version > steps + LAST_ROUNDS_MAX:
        version = min(version, steps)
        plan = plan and resumed_plan(budget_of(run), plan, version)
        # A member that skips this phase keeps the old values, so these need another lineage hash.
        changes = version.to_bytes(8, "big") + (to_bytes(plan) if plan else b"")
        lineage_hash = hashlib.blake2b(history.hashes[0] + changes, digest_size=16).digest()
        hashes = (lineage_hash, *history.hashes)[:HISTORY_MAX]
        return replace(history, version=version, hashes=hashes, plan=plan)
    return history

"""What the status says about copies, missing hosts and a handover."""

from __future__ import annotations

from murmura.protocols.pipeline.consensus.member import Ledger
from murmura.protocols.pipeline.copies.core import Copies
from murmura.protocols.pipeline.copies.messages import Copy
from murmura.protocols.pipeline.recovery.holders import Holders
from murmura.protocols.shown import counted, duration
from murmura.protocols.status.pipeline import CopiesStatus, HandoverStatus, StageCopyRow
from murmura.swarm.pipeline.copies.copying import Copying


def copies_status(
    copying: Copying | None, ledger: Ledger, holders: Holders, now_unix_s: float
) -> CopiesStatus:
    """Return the keys for the mode's status section."""
    core = copying.core if copying is not None else None
    stages = range(ledger.settings.stages)
    single = [stage for stage in stages if len(ledger.view.replicas(stage)) == 1]
    status: CopiesStatus = {
        "copy_sent_bytes": copying.uploads.pacer.sent_bytes if copying is not None else 0,
        "copy_size_bytes": None,
        "copy_recipients": 0,
        "stages_only_once": single if ledger.member is not None else [],
        "copies": None,
    }
    if copying is None or core is None:
        return status
    holdings = core.holdings
    ages = {
        copy.round.step: round(max(0.0, now_unix_s - stored.certificate.made_unix_s), 1)
        for copy, stored in copying.held.items()
    }
    rows = [_stage_row(core, stage, ages) for stage in stages]
    own = holdings.states(ledger.member.stage) if ledger.member is not None else []
    step = holdings.complete.step if holdings.complete else None
    waits_for_operator = core.wait_s is not None and core.waiting.needs_operator
    wait_s = None if waits_for_operator else core.wait_s
    return {
        **status,
        "copy_size_bytes": min((copy.byte_count for copy in own), default=None),
        "copy_recipients": sum(
            holdings.inventories[peer].built != holdings.situation.built
            for peer in holdings.staying
        ),
        "stages_only_once": [stage for stage in single if not rows[stage]["holders"]],
        "copies": {
            "step": step,
            "age_seconds": None if step is None else ages.get(step),
            "stages": rows,
            "missing": [
                {"stage": stage, "peer_id": min(map(str, holders.of(stage)), default=None)}
                for stage in holdings.lost
            ],
            "wait_seconds": None if wait_s is None else round(wait_s),
            "only_here": copying.remaining,
            "handover": _handover_row(copying, core, core.handover) if core.handover else None,
        },
    }


def outlook(core: Copies) -> str:
    """Say how a run that lacks a stage will continue."""
    if core.wait_s is None:
        return "members have its last state, so a replacement loses no step"
    if core.waiting.needs_operator:
        return (
            f"no copy is complete, so `murmura resume --force` would lose {cost_of_forcing(core)}"
        )
    when = f"in {duration(core.wait_s)} " if core.wait_s >= 1 else ""
    condition = "" if core.waiting.is_replaced else ", if a replacement is ready"
    return f"{when}the run returns to step {core.waiting.step:,}{condition}"


def cost_of_forcing(core: Copies | None) -> str:
    """Say what is lost if the run stops waiting for its missing members."""
    if core is None:
        return "any steps that only the missing members have stored"
    if core.wait_s is None:
        return ""
    step = core.waiting.step
    lost = counted(core.holdings.situation.record.step - step, "step")
    return f"{lost} of training: the run returns to step {step:,}"


def _stage_row(core: Copies, stage: int, ages: dict[int, float]) -> StageCopyRow:
    """Describe a stage's newest copy on other machines than its hosts."""
    holdings = core.holdings
    elsewhere = {
        (copy.round.step, peer)
        for copy in holdings.states(stage)
        for peer in holdings.holders[copy]
        if peer not in holdings.beside_hosts(stage)
    }
    step = max(elsewhere)[0] if elsewhere else None
    return {
        "stage": stage,
        "step": step,
        "age_seconds": None if step is None else ages.get(step),
        "holders": sorted(str(peer) for held, peer in elsewhere if held == step),
    }


def _handover_row(copying: Copying, core: Copies, copy: Copy) -> HandoverStatus:
    sent = {p: at.offset for p, at in copying.uploads.positions.items() if at.copy == copy}
    sent |= dict.fromkeys(core.recipients, copy.byte_count)
    staying = core.holdings.staying
    return {
        "sent_bytes": sum(sent.get(peer, 0) for peer in staying),
        "total_bytes": copy.byte_count * len(staying),
        "needs_weights": core.needs_weights,
    }

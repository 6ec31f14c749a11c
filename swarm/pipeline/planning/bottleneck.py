"""Names what limits a running pipeline, and what to do about it. Pure arithmetic."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final, Literal

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.performance import Timing
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import counted

_SATURATED: Final = 0.75
_DOMINANT: Final = 0.5
"""Shares of a step."""


@dataclass(frozen=True, slots=True)
class Bottleneck:
    kind: Literal["computation", "link", "microbatches", "network", "missing_host"]
    text: str
    stage: int | None = None
    peer: PeerID | None = None


def can_recut(run: RunSpec) -> bool:
    return run.model.lora is not None and bool(run.security.owner_key)


def missing_host(run: RunSpec, stage: int, holder: PeerID | None, *, has_begun: bool) -> Bottleneck:
    """Describe a stage that no running member has.

    Args:
      holder: Its last host, if this node knows it.
    """
    if not has_begun:
        text = f"stage {stage} has no host yet; `murmura invite` shows how another machine joins"
        return Bottleneck("missing_host", text, stage)
    who = f", {holder.short}" if holder else ""
    text = f"stage {stage} has lost its host{who}; start that node again"
    if pipeline_of(run).copies:
        text += " or let another machine join"
    if can_recut(run):
        text += ", or the owner continues without it: `murmura amend --recut`"
    return Bottleneck("missing_host", text, stage, holder)


def busy_share(hosts: Mapping[PeerID, Timing]) -> float:
    return fmean(timing.busy_share for timing in hosts.values())


def bottleneck_of(
    run: RunSpec,
    stages: Sequence[Mapping[PeerID, Timing]],
    another_machine_saves: float | None = None,
) -> Bottleneck | None:
    """Return what takes most of a step, or None until a host of every stage has been timed."""
    if not all(stages):
        return None
    shares = list(map(busy_share, stages))
    busiest = max(shares)
    link_share, link_stage, sender = max(
        (timing.link_share, stage, peer)
        for stage, hosts in enumerate(stages)
        for peer, timing in hosts.items()
    )
    if link_share > max(busiest, _DOMINANT):
        return _link(run, link_stage, sender, link_share)
    microbatches = pipeline_of(run).microbatches
    work = sum(share * len(hosts) for share, hosts in zip(shares, stages, strict=True))
    filling = (work - busiest) / microbatches
    if busiest < _SATURATED and filling > (1 - busiest) / 2:
        return Bottleneck(
            "microbatches",
            f"too few microbatches: {microbatches} per step cannot keep"
            f" {counted(sum(map(len, stages)), 'host')} busy; create the next run with a larger"
            " `murmura new PATH --batch N`",
        )
    if busiest < _DOMINANT:
        return Bottleneck(
            "network",
            f"waiting for the network: no stage computes more than {busiest:.0%} of the time; use"
            " faster links, or create the next run with a larger `murmura new PATH --batch N`",
        )
    stage = shares.index(busiest)
    machines = "more or faster machines" if another_machine_saves else "faster machines"
    return Bottleneck(
        "computation",
        f"the computation of stage {stage}, busy {busiest:.0%} of the time; {machines} would help",
        stage,
    )


def _link(run: RunSpec, stage: int, sender: PeerID, share: float) -> Bottleneck:
    text = (
        f"the upload link of {sender.short} at stage {stage}, busy {share:.0%} of the time;"
        " give that node more bandwidth"
    )
    if pipeline_of(run).activations != "int4":
        text += ", or create the next run with `murmura new PATH --upload RATE`"
    return Bottleneck("link", text, stage, sender)

"""Makes sure that a new pipeline survives the loss of a host, and says what a loss would cost."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from murmura.node.commands.create.choices import DEFAULT_RANK, Choices
from murmura.node.commands.create.draft import Draft
from murmura.node.commands.create.findings import Findings
from murmura.node.errors import ConfigError
from murmura.node.stored.forecast.plan import estimate
from murmura.protocols.learning.notes import Note, Say, Topic
from murmura.protocols.pipeline.copies.rounds import AUDIT_MICROBATCHES, AUDIT_ROUNDS
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.run.model import LoraSpec
from murmura.protocols.shown import duration
from murmura.swarm.inputs.models.footprint import trained_parameters, whole
from murmura.swarm.pipeline.planning.defaults import WITHOUT_COPIES
from murmura.swarm.pipeline.planning.forecast import forecast
from murmura.swarm.pipeline.planning.timing import copy_round_s

_QUICK_ROUND_S: Final = 900.0
"""A run that ends before so short a round is quickly repeated."""
_ROUNDS_AT_RISK: Final = 2
_STORED_BYTES: Final = 2


class SlowCopiesError(ConfigError):
    """No copy of the stages could finish within the run."""

    def __init__(self, reason: str, rank: int, machines: int) -> None:
        """`rank` is that of adapters whose copies would finish, or 0."""
        super().__init__(
            f"losing one machine would lose the model: {reason}",
            f"{f'tune fewer parameters with --lora {rank}, ' if rank else ''}give each stage two"
            f" hosts with --members {machines}, state a faster link with --upload, or accept the"
            " risk with --no-copies",
        )
        self.rank = rank


def with_copies(draft: Draft, choices: Choices, found: Findings, say: Say) -> Draft:
    """Keep the copies, unless the user waives them or replicas must do. Raises ConfigError."""
    run = draft.run()
    hardware = choices.hardware(found.machine)
    round_s = copy_round_s(run, hardware.upload_bytes_s)
    run_s = estimate(run, hardware, choices.member_count(run)).seconds
    excess = round_s / max(_QUICK_ROUND_S, run_s)
    if not choices.no_copies and excess <= 1:
        for note in _copies_advice(run, round_s, has_weights=found.has_weights):
            say(note)
        return draft
    machines = 2 * choices.stages
    if choices.members >= machines:
        say(Topic.MEMBERS.summary("Copies: none; each stage's hosts replace and check each other"))
    elif choices.no_copies:
        say(Topic.MEMBERS.summary("Copies: none, so losing a stage's only host loses the model"))
    else:
        raise SlowCopiesError(
            f"with {hardware.link}, copying the stages between members takes {duration(round_s)},"
            f" and training only {duration(run_s)}",
            _smaller_rank(run.model.require(HuggingFaceSpec), excess) if found.has_weights else 0,
            machines,
        )
    return draft.with_keys(run.mode, WITHOUT_COPIES)


def _smaller_rank(model: HuggingFaceSpec, factor: float) -> int:
    """Return a rank whose adapters are smaller by this factor, or 0."""
    if (lora := model.lora) is None:
        return DEFAULT_RANK
    most = trained_parameters(model, whole(model)) / factor
    rank = lora.rank
    while rank := rank // 2:  # the experts' adapters stop shrinking at rank 1
        smaller = replace(model, lora=LoraSpec.of_rank(rank, lora.targets, model.mixture))
        if trained_parameters(smaller, whole(smaller)) <= most:
            break
    return rank


def _copies_advice(run: RunSpec, round_s: float, *, has_weights: bool) -> Iterator[Note]:
    survives = "members keep copies of all stages, so the run survives the loss of any one machine"
    if round_s <= _QUICK_ROUND_S:
        yield Topic.MEMBERS.detail(f"Copies: {survives}")
    else:
        yield Topic.MEMBERS.summary(
            f"Copies: {survives}. A copy takes {duration(round_s)}, so a loss can cost"
            f" {duration(_ROUNDS_AT_RISK * round_s)} of work"
        )
    if has_weights and not run.model.published:
        yield Topic.MEMBERS.summary(
            "If this machine is lost, its replacement needs the base model: keep a copy elsewhere"
        )
    yield _audit_cost(run, has_weights=has_weights)


def _audit_cost(run: RunSpec, *, has_weights: bool) -> Note:
    pipeline = pipeline_of(run)
    microbatches = min(AUDIT_MICROBATCHES, AUDIT_ROUNDS * pipeline.microbatches)
    cost = f"about 1 in {microbatches} microbatches or fewer, on another member's CPU"
    if has_weights and (stages := forecast(run)):
        megabytes = max(1, _STORED_BYTES * max(stage.parameters for stage in stages) / 1e6)
        cost += (
            f", which downloads that stage's base weights (about {megabytes:,.0f} MB at 16 bits)"
        )
    return Topic.MEMBERS.detail(
        f"Audits: each stage is recomputed for {cost}; `pipeline.audits = false` turns this off"
    )

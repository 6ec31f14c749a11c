"""Choose the values of a run file. This is a pure function of the choices and the findings."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from murmura.node.commands.create import byte_model, fine_tuning, pretraining
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.design import Design, Work
from murmura.node.commands.create.draft import Draft
from murmura.node.commands.create.evaluations import evaluation_keys
from murmura.node.commands.create.findings import Findings
from murmura.node.commands.create.link import with_activations, with_packing
from murmura.node.commands.create.preferences import preference_keys
from murmura.node.commands.create.rehearsal import rehearsal_table
from murmura.node.errors import ConfigError
from murmura.node.modes import info_of
from murmura.node.stored.forecast.job import watching_seconds
from murmura.node.stored.forecast.plan import plan_for
from murmura.swarm.runtime.planning.tables import Commented, Table, Workload, plain_values

_OVERRUN_MAX: Final = 1.01


def draft_run(choices: Choices, found: Findings, layers: tuple[int, ...] = ()) -> Draft:
    """Return a draft that fits in the hours asked for. Raises ConfigError.

    Args:
      layers: those of each stage, if the members' memory decides them.
    """
    asked_s = choices.hours * 3600
    placement: Table = {"layers": Commented(layers or None, "in each stage")}
    while True:  # a shorter run may have another batch size, and so another overhead
        design = _design(choices, found)
        draft = _draft(choices, found, design).with_keys(choices.run_mode, placement)
        if not asked_s or design.work.steps <= 1:
            return draft
        if choices.stages > 1:
            seconds = _pipeline_seconds(draft, choices, found)
        else:
            seconds = _seconds_alone(design, choices, found)
        seconds += watching_seconds(draft.run(), seconds, max(1, choices.stages))
        if seconds <= _OVERRUN_MAX * asked_s:
            return draft
        choices = replace(choices, hours=choices.hours / (seconds / asked_s))


def default_rate(choices: Choices, found: Findings) -> float:
    """Return the learning rate that the run would have without `--lr`."""
    return float(plain_values(_design(replace(choices, lr=0.0), found).optimizer)["lr"])


def _draft(choices: Choices, found: Findings, design: Design) -> Draft:
    mode = info_of(choices.run_mode).default_table
    if mode is None:
        raise ConfigError(f"the mode {choices.run_mode} has no default table", "write its run file")
    return Draft(
        {
            "name": choices.name,
            "mode": Commented(choices.run_mode, mode.description),
            "data": found.data.table,
            "model": design.model,
            "training": {
                **_length_keys(choices, found, design.work),
                **preference_keys(found.data),
                **evaluation_keys(choices, found, design),
                "greedy": Commented(
                    found.data.has_right_answers or None, "the result gives its likeliest answer"
                ),
                "rehearsal": rehearsal_table(found.data.rehearsal),
            },
            "optimizer": design.optimizer | _state_keys(choices),
            choices.run_mode: mode.table(_workload(choices, found, design)),
        }
    )


def _workload(choices: Choices, found: Findings, design: Design) -> Workload:
    work = design.work
    return Workload(
        model=found.model,
        width=design.width,
        trained_parameters=design.trained_parameters,
        pretrained=found.has_weights,
        optimizer=plain_values(design.optimizer).get("kind", "adamw"),
        steps=work.steps,
        batch=work.batch,
        sample_tokens=found.data.sequence_tokens,
        step_s=work.seconds / work.steps,
        divides_work=not choices.own_data,
        members=choices.members,
        expected_members=choices.expect,
        upload_bytes_s=choices.upload,
        stages=choices.stages,
        may_recut=choices.has_added_stages and not choices.no_owner,
        stage_speeds=choices.unequal_speeds,
        experts=choices.moe,
    )


def _seconds_alone(design: Design, choices: Choices, found: Findings) -> float:
    """A CPU's speed is assumed and not measured, so that the same command gives the same run."""
    compute = choices.compute(found.machine)
    overhead_s = compute.overhead_s(
        layers=design.layers, trained_parameters=design.trained_parameters, model=found.model
    )
    work = design.work
    return work.seconds * compute.slowdown(width=design.width) + work.steps * overhead_s


def _pipeline_seconds(draft: Draft, choices: Choices, found: Findings) -> float:
    """Return a pipeline's seconds with its transfers."""
    hardware = choices.hardware(found.machine)
    if choices.upload:
        draft = with_activations(draft, choices, found, say=lambda line: None)
    run = with_packing(draft, choices, found, say=lambda line: None).run()
    return plan_for(run, hardware, choices.member_count(run)).seconds


def _design(choices: Choices, found: Findings) -> Design:
    if found.model is None:
        return byte_model.design(choices, found)
    if pretraining.applies(choices, found):
        return pretraining.design(choices, found, found.model)
    return fine_tuning.design(choices, found, found.model)


def _length_keys(choices: Choices, found: Findings, work: Work) -> Table:
    if choices.own_data:  # it differs in size, so each member counts steps
        return {"batch": work.batch, "steps": work.steps}
    unit, count = choices.length.stated(work.tokens, per_pass=found.data.tokens)
    return {
        "batch": Commented(work.batch, "sequences per step, shared by all nodes"),
        unit: Commented(count, "the length; `murmura plan` forecasts its time"),
    }


def _state_keys(choices: Choices) -> Table:
    if choices.optimizer_bits != 8:
        return {}
    return {"state_bits": Commented(8, "saves 6 bytes of memory per parameter")}

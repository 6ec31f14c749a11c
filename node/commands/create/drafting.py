"""Choose the values of a run file. This is a pure function of the choices and the findings."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from murmura.node.commands.create import byte_model, fine_tuning, pretraining
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.design import Design, Work
from murmura.node.commands.create.draft import Draft
from murmura.node.commands.create.findings import Dataset, Findings
from murmura.node.commands.create.rehearsal import rehearsal_table
from murmura.node.errors import ConfigError
from murmura.node.modes import info_of
from murmura.protocols.shown import duration
from murmura.swarm.planning.tables import Commented, Table, Workload, plain_values

_EVALUATED_MIN: Final = 16
_OVERRUN_MAX: Final = 1.01


def draft_run(choices: Choices, found: Findings) -> Draft:
    """Raises ConfigError if there is too little data."""
    design = _design_within_hours(choices, found)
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
                **_length_keys(choices, found, design),
                **_evaluation_keys(choices, found.data, design.work),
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
        stage_speeds=choices.unequal_speeds,
        experts=choices.moe,
    )


def _design_within_hours(choices: Choices, found: Findings) -> Design:
    """Shorten the run until it fits. That may also change its batch, and so its overhead."""
    asked_s = choices.hours * 3600
    design = _design(choices, found)
    while asked_s and design.work.steps > 1:
        overrun = _seconds(choices, found, design) / asked_s
        if overrun <= _OVERRUN_MAX:
            break
        choices = replace(choices, hours=choices.hours / overrun)
        design = _design(choices, found)
    return design


def _seconds(choices: Choices, found: Findings, design: Design) -> float:
    compute = choices.compute(found.cores)
    overhead_s = compute.overhead_s(
        layers=design.layers, trained_parameters=design.trained_parameters
    )
    work = design.work
    return work.seconds * compute.slowdown(width=design.width) + work.steps * overhead_s


def _design(choices: Choices, found: Findings) -> Design:
    if found.model is None:
        return byte_model.design(choices, found)
    is_shared_text = found.data.is_plain_text and not choices.own_data
    if is_shared_text and not found.has_weights and choices.teach != "facts":
        return pretraining.design(choices, found, found.model)
    return fine_tuning.design(choices, found, found.model)


def _length_keys(choices: Choices, found: Findings, design: Design) -> Table:
    work = design.work
    if choices.own_data:  # it differs in size, so each member counts steps
        return {"batch": work.batch, "steps": work.steps}
    unit, count = choices.length.stated(work.tokens, per_pass=found.data.tokens)
    where = "one such machine" if choices.tflops else "this machine"
    seconds = _seconds(choices, found, design)
    takes = f"about {duration(seconds)} on {where}; see `murmura plan` for more nodes"
    return {
        "batch": Commented(work.batch, "sequences per step, shared by all nodes"),
        unit: Commented(count, takes),
    }


def _evaluation_keys(choices: Choices, data: Dataset, work: Work) -> Table:
    """An evaluation costs about a tenth of the training between two."""
    every = work.evaluate_every
    if data.teach == "facts":
        why = "they are memorized, so there is no validation loss; `murmura eval` checks them"
        return {
            "teach": Commented("facts", why),
            "evaluate_every": Commented(every, "steps between the samples in `murmura status`"),
        }
    samples = max(_EVALUATED_MIN, every * work.batch // 4)
    if choices.own_data:
        total = "each member's"
    elif data.validation_sequences:
        samples = min(data.validation_sequences, samples)
        total = f"{data.validation_sequences:,}"
    else:
        return {"evaluate_every": Commented(0, "there is no validation data")}
    return {
        "evaluate_every": Commented(every, "steps between evaluations of the validation loss"),
        "evaluation_samples": Commented(samples, f"of {total} validation sequences"),
    }


def _state_keys(choices: Choices) -> Table:
    if choices.optimizer_bits != 8:
        return {}
    return {"state_bits": Commented(8, "saves 6 bytes of memory per parameter")}

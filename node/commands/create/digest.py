"""The few lines in which `murmura train` describes a run. The log gets the whole report."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from murmura.node.modes import info_of
from murmura.protocols.learning.notes import Level, Note, Topic
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import counted, parameters_text, shown

_LINES: Final = (
    (Topic.ROWS, Topic.COLUMNS, Topic.VALIDATION, Topic.EXAMPLE),
    (Topic.OMISSIONS,),
    (Topic.MODEL, Topic.GOAL, Topic.MEMORY),
    (Topic.LENGTH, Topic.OPTIMIZER),
    (Topic.TIME, Topic.DISK, Topic.DOWNLOAD),
    (Topic.MEMBERS,),
)
"""The topics whose summaries share a line."""
_OMISSIONS_MAX: Final = 2


def describe_run(run: RunSpec, model: str = "") -> str:
    """`all weights of a model with 135M parameters, for 88 steps`."""
    steps = counted(run.training.steps, "step")
    if (sizes := run.model.transformer) is None:
        return f"a model for {steps}"
    name = shown(model) or f"a model with {parameters_text(sizes.parameters)} parameters"
    if run.model.lora is None:
        experts = ", with 16-bit experts" if run.has_lean_experts else ""
        return f"all weights of {name}{experts}, for {steps}"
    bits = 4 if run.model.nf4_parameters else run.model.base_bits
    precision = f" in {bits} bits" if bits < 16 else ""
    if run.model.adapters and model:
        return f"the adapters of {name} further{precision}, for {steps}"
    return f"adapters of rank {run.model.lora.rank} on {name}{precision}, for {steps}"


def digest(run: RunSpec, model: str, report: Sequence[Note]) -> Iterator[str]:
    """Yield the report's summaries, and then all of its warnings."""
    notes = dict.fromkeys((*_stored_facts(run, model), *report))
    summaries = [note for note in notes if note.level is Level.SUMMARY]
    for topics in _LINES:
        texts: list[str] = [note for topic in topics for note in summaries if note.topic is topic]
        if Topic.OMISSIONS in topics and len(texts) > _OMISSIONS_MAX:
            texts[_OMISSIONS_MAX:] = [f"The log lists {len(texts) - _OMISSIONS_MAX} more"]
        if texts:
            heading = "Data: " if Topic.ROWS in topics else ""
            yield heading + " ".join(f"{_as_options(text).removesuffix('.')}." for text in texts)
    yield from (_as_options(note) for note in notes if note.level is Level.WARNING)


def _as_options(text: str) -> str:
    """Advise options to add. A whole command would lack those that the user has typed."""
    return text.replace("`murmura new PATH --", "`--")


def _stored_facts(run: RunSpec, model: str) -> Iterator[Note]:
    yield Topic.MODEL.summary(f"Training {describe_run(run, model)}")
    info = info_of(run.mode)
    if (needed := info.nodes_to_start(run)) > 1:
        why = f"The model is split into {stages} stages. " if (stages := info.stages(run)) else ""
        yield Topic.MEMBERS.summary(f"{why}Training needs {needed} machines, and waits for them")

"""Settle which columns of a table a new run learns from, asking the user if there is doubt."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.preferences import preference_columns
from murmura.node.errors import ConfigError
from murmura.protocols.learning.notes import Say, Topic
from murmura.protocols.run import ExamplesSpec
from murmura.protocols.run.data import ColumnsSpec
from murmura.protocols.shown import shown
from murmura.swarm.inputs.data.examples.headers import column_numbers
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.examples.report import listed
from murmura.swarm.inputs.data.examples.row import text_of
from murmura.swarm.inputs.data.tasks.guessing import Task, guess_task
from murmura.swarm.inputs.data.tasks.kinds import TaskKind, task_kind
from murmura.swarm.inputs.data.tasks.sample import Sample
from murmura.swarm.inputs.data.tasks.settling import (
    combined,
    header_of,
    sampled,
    task_with,
    with_labels,
)


def with_task(
    data: ExamplesSpec, choices: Choices, say: Say, *, has_weights: bool
) -> tuple[ExamplesSpec, TaskKind]:
    """Name the columns of the task that a table describes. Raises ConfigError."""
    data, sample = sampled(data)
    rows = sample.rows
    pair = preference_columns(rows, data.columns, choices, has_weights=has_weights)
    named = pair or data.columns
    if pair and not (pair.prompt or data.columns.rejected):
        task = guess_task(rows, pair)
    else:
        task = task_with(rows, named)
    if not (has_weights or named.answer):
        task = Task(proposals=(task.certain,) if task.certain else task.proposals)
    if task.certain and not named.answer and not _is_table(task.certain, sample, choices):
        task = Task()
    if task.revealing:
        say(
            Topic.COLUMNS.summary(
                f"Left out of the prompt, for giving away the answer: {listed(task.revealing)}"
            )
        )
    columns = combined(named, task.certain)
    proposals = [combined(named, each) for each in task.proposals]
    for proposed in proposals:
        is_wanted = choices.confirm(_question(proposed, sample)) if has_weights else None
        if is_wanted:
            columns = proposed
        elif is_wanted is None:
            doubt, options = _doubt(columns, proposals, task, sample, has_weights=has_weights)
            if has_weights:
                raise ConfigError(doubt, options)
            say(Topic.COLUMNS.warning(f"{doubt}: {options}"))  # only text suits a new model
        if is_wanted is not False:
            break
    kind = task_kind(rows, columns)
    return replace(data, columns=with_labels(columns, kind, sample)), kind


def _is_table(columns: ColumnsSpec, sample: Sample, choices: Choices) -> bool:
    """Without a header, a transcript or verses look like labelled texts. Raises ConfigError."""
    if not (sample.may_be_documents and columns.answer.isdecimal()):
        return True
    purpose = _purpose(columns, sample)
    if (is_table := choices.confirm(_question(columns, sample))) is not None:
        return is_table
    raise ConfigError(
        "the text may be a table or a document",
        f"to {purpose}, use `murmura new PATH {_options(columns, ())}`."
        " `murmura new PATH --column=text` reads it as a document",
    )


def _doubt(
    kept: ColumnsSpec,
    proposals: Sequence[ColumnsSpec],
    task: Task,
    sample: Sample,
    *,
    has_weights: bool,
) -> tuple[str, str]:
    """Return the doubt, and the options for each answer. Raises ConfigError if only one is valid."""
    header = header_of(sample.rows)
    command = "murmura new PATH" if has_weights else "murmura new PATH --model MODEL"
    advice = "; ".join(
        f"to {_purpose(each, sample)}, use `{command} {_options(each, header)}`"
        for each in proposals
    )
    usual = Layouts("", kept).of_header(header)
    if sample.encoding_problem and usual is None:
        raise ConfigError(shown(sample.encoding_problem), f"also name its columns: {advice}")
    if kept.prompt or kept.rejected:
        confirming = _options(kept, header)
    elif usual and usual.text:
        confirming = f"--column={_word(usual.text, header)}"
    elif usual and usual.answer:
        confirming = _options(ColumnsSpec(answer=usual.answer), header)
    elif sample.may_be_documents:
        as_document = "`murmura new PATH --column=text` reads it as a document"
        return "the text looks like a table", f"{advice}. {as_document}"
    else:
        lacks = "header" if header == column_numbers(len(header)) else "column 'text'"
        raise ConfigError(
            f"the table has no {lacks}, and its task is unclear: {advice}",
            f"or choose others among {listed(header)}, by name or by number."
            " `murmura new PATH --column NAME` reads one as plain text",
        )
    unused = list(map(repr, task.unused))
    cause = f", because it does not use {listed(unused)}" if unused else ""
    return (
        f"the run may miss this table's task{cause}",
        f"{advice}. If it is right as it is, `murmura new PATH {confirming}` confirms that",
    )


def _question(columns: ColumnsSpec, sample: Sample) -> str:
    return f"Should the model learn to {_purpose(columns, sample)}?"


def _purpose(columns: ColumnsSpec, sample: Sample) -> str:
    def described(name: str) -> str:
        if not name.isdecimal():
            return repr(name)
        return f"column {name} (such as {text_of(sample.rows[0].get(name))[:30]!r})"

    prompt = " and ".join(map(described, columns.prompt))
    # Backquotes mark the commands in a message.
    return shown(f"write {described(columns.answer)} from {prompt}").replace("`", "'")


def _options(columns: ColumnsSpec, header: Sequence[str]) -> str:
    roles = [("prompt", name) for name in columns.prompt]
    roles += [("answer", columns.answer), ("rejected", columns.rejected)]
    return " ".join(f"--{role}-column={_word(name, header)}" for role, name in roles if name)


def _word(column: str, header: Sequence[str]) -> str:
    """A name that cannot be printed as it is gives way to its number."""
    if column in header and (shown(column) != column or "`" in column):
        return str(header.index(column) + 1)
    return shlex.quote(shown(column))

"""Complete the columns of a dataset, as far as that needs no question to the user."""

from __future__ import annotations

from dataclasses import replace
from typing import TypeVar

from murmura.protocols.run.data import ColumnsSpec, ExamplesSpec, LocalFiles
from murmura.swarm.inputs.data.examples.headers import column_numbers
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.tasks.guessing import Task, guess_task
from murmura.swarm.inputs.data.tasks.kinds import TaskKind, task_kind
from murmura.swarm.inputs.data.tasks.pairs import pair_columns
from murmura.swarm.inputs.data.tasks.placeholders import placeholders
from murmura.swarm.inputs.data.tasks.profile import Rows, tables_in
from murmura.swarm.inputs.data.tasks.sample import Sample, sample_of

Files = TypeVar("Files", ExamplesSpec, LocalFiles)


def sampled(files: Files) -> tuple[Files, Sample]:
    """Sample the rows, and resolve column numbers to the names in the header."""
    if files.column and not files.column.isdecimal():
        return files, Sample()
    sample = sample_of(files)
    header = header_of(sample.rows)
    by_number = dict(zip(column_numbers(len(header)), header, strict=True))
    if set(Layouts(files.column, files.columns or ColumnsSpec()).named) <= set(header):
        by_number = {}  # the names may be numbers themselves

    def name_of(column: str) -> str:
        return by_number.get(column, column)

    if files.column:
        return replace(files, column=name_of(files.column)), Sample()
    if (named := files.columns) is None:
        return files, sample
    columns = replace(
        named,
        prompt=tuple(map(name_of, named.prompt)),
        answer=name_of(named.answer),
        rejected=name_of(named.rejected),
        system=name_of(named.system),
        messages=name_of(named.messages),
    )
    return replace(files, columns=columns), sample


def header_of(rows: Rows) -> tuple[str, ...]:
    """Return the columns that most rows have."""
    return tuple(next(tables_in(rows))[0]) if rows else ()


def task_with(rows: Rows, named: ColumnsSpec) -> Task:
    """Return the task that agrees with the columns that the user has named."""
    if named.messages or named.rejected:
        return Task()
    if not (named.prompt or named.answer):
        return guess_task(rows, named)
    if not (named.prompt or Layouts("", named).of_header(header_of(rows))):
        return guess_task(rows, named)
    # No option names the choices, so advice that is pasted must bring them back.
    task = guess_task(rows)
    for guess in task.readings:
        if (guess.prompt, guess.answer) == (named.prompt, named.answer):
            return Task(certain=guess)
    return Task()


def combined(named: ColumnsSpec, guess: ColumnsSpec | None) -> ColumnsSpec:
    if guess is None:
        return named
    return replace(named, prompt=guess.prompt, answer=guess.answer, choices=guess.choices)


def with_certain_task(files: LocalFiles) -> LocalFiles:
    """Name the columns of a table's task, as far as it is beyond doubt."""
    files, sample = sampled(files)
    named = files.columns or ColumnsSpec()
    columns = combined(named, task_with(sample.rows, named).certain)
    columns = with_labels(columns, task_kind(sample.rows, columns), sample)
    return files if columns == named else replace(files, columns=columns)


def with_labels(columns: ColumnsSpec, kind: TaskKind, sample: Sample) -> ColumnsSpec:
    columns = replace(columns, labels=kind.labels)
    return replace(columns, unlabelled=placeholders(sample, columns))


def with_pairs(files: LocalFiles) -> LocalFiles | None:
    """Name the columns of a table of preference pairs. None if it is not one."""
    files, sample = sampled(files)
    columns = pair_columns(sample.rows, files.columns or ColumnsSpec())
    return replace(files, columns=columns) if columns else None

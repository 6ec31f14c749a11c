"""Infer a table's task from the profile of its columns."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import astuple, dataclass, replace
from typing import Final

from murmura.protocols.run.data import ColumnsSpec
from murmura.swarm.inputs.data.examples.layout import Layout, Layouts, key_of
from murmura.swarm.inputs.data.examples.messages import transcript_in
from murmura.swarm.inputs.data.tasks import names
from murmura.swarm.inputs.data.tasks.profile import (
    FEW,
    MOST,
    PASSAGE_BYTES,
    Column,
    Rows,
    profile_of,
    tables_in,
)

_DOCUMENT_BYTES: Final = 500
"""Beside longer texts, a category is as likely to be metadata as a label."""
_INPUTS_MAX: Final = 8
_CERTAIN_INPUTS_MAX: Final = 3
_RELATIONS_MAX: Final = 12
_UNNAMED: Final = ColumnsSpec()


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    certain: ColumnsSpec | None = None
    """Applies unless the user accepts `proposed`. With None, the names of the columns decide."""
    proposed: ColumnsSpec | None = None
    """The reading to ask about, if there is doubt."""
    unused: tuple[str, ...] = ()
    """The columns that cause the doubt: they vary, and are not metadata."""

    @property
    def alternative(self) -> ColumnsSpec | None:
        """If nothing is certain and `proposed` leaves columns out, the last one may be the answer."""
        if self.certain or (proposed := self.proposed) is None:
            return None
        used = (*proposed.prompt, proposed.answer)
        left_out = [name for name in self.unused if name not in used]
        return replace(proposed, prompt=used, answer=left_out[-1]) if left_out else None


def guess_task(rows: Rows, named: ColumnsSpec = _UNNAMED) -> Task:
    """Complete the columns that are named: none, an answer, or both answers of a pair."""
    layouts = Layouts("", named)
    tasks = (_task_of(table, layouts, named.answer) for table in tables_in(rows))
    task = next((task for task in tasks if task != Task()), Task())
    if task.certain is None:
        return task
    chosen = Layouts("", task.certain)
    lost = sum(
        bool(layouts.of_row(row)) and not chosen.of_row(chosen.reshaped(dict(row))) for row in rows
    )
    has_other_tables = lost > max(1, FEW * len(rows))
    return Task(proposed=task.certain) if has_other_tables else task


def _task_of(table: Rows, layouts: Layouts, answer: str) -> Task:
    layout = layouts.of_header(tuple(table[0])) or Layout()
    columns = profile_of(table)
    dialogues = {layout.messages, layout.answer} if layout.preference else {layout.messages}
    if layout.media or any(_has_turns(column) for column in columns if column.name in dialogues):
        return Task()
    if layout.preference and not layout.rejected:  # `pairs` accounts for the other answer
        return Task()
    choices = _options(columns)
    columns = [column for column in columns if column.name not in choices]
    if layout.answer and layout.answer not in choices:
        return _completed(layout, columns, choices)
    if answer:
        target = next((column for column in columns if column.key == key_of(answer)), None)
        return _predicting(target, columns, choices, is_certain=True) if target else Task()
    return _translation(columns) or _with_target(columns, choices)


def _has_turns(column: Column) -> bool:
    return not column.is_flat or column.share(transcript_in) > FEW


def _options(columns: Sequence[Column]) -> tuple[str, ...]:
    """Return the column with a list of options, or a series of columns such as `A` to `D`."""
    if lists := [column.name for column in columns if column.is_named(names.OPTIONS)]:
        return (lists[0],)
    marks = {m[1] or m[2]: c.name for c in columns if (m := names.OPTION.fullmatch(c.key))}
    series = "".join(sorted(marks))
    is_series = any(each.startswith(series) for each in ("abcdefghij", "0123456789", "123456789"))
    return tuple(marks[mark] for mark in series) if is_series and len(series) > 1 else ()


def _completed(layout: Layout, columns: Sequence[Column], choices: tuple[str, ...]) -> Task:
    """Add the options and the passage without which a recognized question cannot be answered."""
    asked = [column for column in columns if column.name in layout.prompt]
    used = {*layout.prompt, *astuple(replace(layout, label=""))}
    others = [
        column
        for column in columns
        if column.name not in used
        and not column.is_named(names.GROUPING, names.REMARK)
        and not (column.name == layout.label and _filters_rows(column, layout))
        and not any(map(column.repeats, asked))
        and not (column.is_prose and column.name.startswith(f"{layout.answer}_"))
    ]
    context = [column for column in others if column.is_prose and column.is_named(names.CONTEXT)]
    spare = _informative(column for column in others if column not in context)
    if layout.preference:  # further columns usually say how the answers were made and judged
        spare = [column for column in spare if column.is_prose and not column.is_categorical]
    prompt = (*_names(context), *layout.prompt)
    usual = ColumnsSpec(prompt=prompt, answer=layout.answer, choices=choices)
    # Unless the columns are named, a test file without answers would be read as plain text.
    asks_with_text = [column.key for column in asked] == ["text"]
    needs_names = context or asks_with_text or choices not in ((), (layout.choices,))
    task = Task(certain=usual if needs_names else None, unused=_names(spare))
    if labels := [column for column in spare if column.is_named(names.LABEL)]:
        judging = replace(usual, prompt=(*prompt, layout.answer), answer=labels[0].name)
        return replace(task, proposed=judging)
    if spare:
        return replace(task, proposed=replace(usual, prompt=(*_names(_additions(spare)), *prompt)))
    return task


def _filters_rows(label: Column, layout: Layout) -> bool:
    return layout.is_kto or label.share(lambda text: text.lower() in ("true", "false")) >= MOST


def _translation(columns: Sequence[Column]) -> Task | None:
    """The order of the columns gives the direction."""
    languages = [column for column in columns if column.is_named(names.LANGUAGE)]
    if len(languages) < 2:
        return None
    source, target, *further = languages
    if further:
        return Task(proposed=ColumnsSpec(prompt=(source.name,), answer=target.name))
    return _with_spare([source], target, columns, ())


def _with_target(columns: Sequence[Column], choices: tuple[str, ...]) -> Task:
    known = [column for pattern in names.TARGETS for column in columns if column.is_named(pattern)]
    possible = [c for c in columns if c.is_named(names.PERHAPS_LABEL) and c not in known]
    is_short = sum(column.length for column in columns if column.is_prose) < _DOCUMENT_BYTES
    if known:
        has_rival = known[0].is_prose and any(column.is_categorical for column in possible)
        if has_rival and not known[0].is_categorical:
            return _predicting(possible[0], columns, choices, is_certain=False)
        return _predicting(known[0], columns, choices, is_certain=True)
    if answers := [column for column in columns if column.is_named(names.PERHAPS_ANSWER)]:
        asked = [column for column in columns if column.is_named(names.INPUT, names.CONTEXT)]
        task = _predicting(answers[0], asked or columns, choices, is_certain=False)
        if task.proposed and (asked or not possible):
            return task
    if possible:
        is_certain = is_short and len(possible) == 1
        return _predicting(possible[0], columns, choices, is_certain=is_certain)
    return _by_values(columns, choices, is_short=is_short)


def _by_values(columns: Sequence[Column], choices: tuple[str, ...], *, is_short: bool) -> Task:
    """No name tells the target. It is the smallest set of classes, a number, or the second text."""
    candidates = [column for column in _informative(columns) if column.key != "text"]
    classes = [column for column in candidates if column.is_categorical]
    if sum(column.is_prose and column not in classes for column in candidates) > 1:
        # Two texts are related in a few ways. Many classes only sort the rows.
        classes = [c for c in classes if c.distinct <= _RELATIONS_MAX or c.is_numeric]
    if classes:
        target = min(classes, key=lambda column: (column.filled_share < MOST, column.distinct))
        is_unnamed = all(column.name.isdecimal() for column in columns)
        is_alone = [column for column in candidates if not column.is_prose] == classes == [target]
        return _predicting(target, columns, choices, is_certain=is_unnamed and is_alone)
    numbers = [column for column in candidates if column.is_numeric]
    if is_short:
        numbers += (
            c for c in columns if c.is_named(names.PROVENANCE) and c.is_categorical and c.varies
        )
    texts = [column for column in columns if column.key == "text"]
    texts += (column for column in candidates if not column.is_numeric)
    if numbers:
        return _predicting(numbers[0], columns, choices, is_certain=False)
    texts.sort(key=lambda column: not column.is_named(names.INPUT, names.CONTEXT))
    prose = [column for column in texts if column.is_prose]
    if len(texts) < 2:
        return Task()
    source, target, *_ = prose if len(prose) > 1 else texts
    return Task(proposed=ColumnsSpec(prompt=(source.name,), answer=target.name, choices=choices))


def _predicting(
    target: Column, columns: Sequence[Column], choices: tuple[str, ...], *, is_certain: bool
) -> Task:
    others = [column for column in columns if column is not target and not column.is_metadata]
    if not others:
        return Task()
    inputs = _inputs(others, target)
    if target.is_prose and not (choices or target.is_categorical):  # a title would give it away
        inputs = [column for column in inputs if column.key not in ("title", "headline")] or inputs
    if not inputs:
        inputs = [max(others, key=lambda column: column.length)]
        is_certain &= not inputs[0].is_numeric
    task = _with_spare(inputs, target, columns, choices)
    if is_certain and len(inputs) <= _CERTAIN_INPUTS_MAX:
        return task
    return Task(proposed=task.certain, unused=(target.name, *task.unused))


def _inputs(columns: Sequence[Column], target: Column) -> list[Column]:
    """Return the texts that differ between rows, without commentary or variants of one another."""
    excluded = [names.COMMENTARY, names.LABEL, names.PERHAPS_LABEL]
    if not target.is_named(names.LABEL, names.PERHAPS_LABEL):
        excluded += [names.REMARK, *names.TARGETS]

    def is_text(column: Column) -> bool:
        is_usual = column.filled_share > FEW and not column.is_named(*excluded)
        return is_usual and column.is_prose and not column.is_categorical

    def is_variant(column: Column, other: Column) -> bool:
        is_part = other.length > column.length and other.repeats(column)
        return is_part or column.name.startswith(f"{other.name}_")

    texts = [c for c in columns if c.is_named(names.INPUT) or is_text(c)][: 2 * _INPUTS_MAX]
    return [c for c in texts if not any(is_variant(c, other) for other in texts)][:_INPUTS_MAX]


def _with_spare(
    inputs: Sequence[Column], target: Column, columns: Sequence[Column], choices: tuple[str, ...]
) -> Task:
    """Propose the remaining columns as further inputs, or else one of them as the target."""
    certain = ColumnsSpec(prompt=_names(inputs), answer=target.name, choices=choices)
    spare = [c for c in _informative(columns) if c not in inputs and not c.follows_from(target)]
    if not spare:
        return Task(certain=certain)
    proposed = replace(certain, answer=spare[0].name)
    if further := [c for c in spare if not c.is_named(*names.TARGETS, names.PERHAPS_LABEL)]:
        prompt = [*inputs, *_additions(further)]
        proposed = replace(certain, prompt=_names(sorted(prompt, key=columns.index)))
    return Task(certain=certain, proposed=proposed, unused=_names(spare))


def _informative(columns: Iterable[Column]) -> list[Column]:
    """Return the columns that must not go unused without the user's knowledge."""

    def describes_row(column: Column) -> bool:
        is_origin = column.is_named(names.ORIGIN) and column.length < PASSAGE_BYTES
        return is_origin or column.is_metadata or column.is_named(names.COMMENTARY)

    return [column for column in columns if column.varies and not describes_row(column)]


def _additions(spare: Sequence[Column]) -> Sequence[Column]:
    """Words are likelier to belong in a prompt than numbers are."""
    return ([column for column in spare if not column.is_numeric] or spare)[:_INPUTS_MAX]


def _names(columns: Iterable[Column]) -> tuple[str, ...]:
    return tuple(column.name for column in columns)

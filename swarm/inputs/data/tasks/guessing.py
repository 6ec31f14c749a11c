"""Infer a table's task from the profile of its columns."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import astuple, dataclass, replace
from typing import Final

from murmura.protocols.run.data import ColumnsSpec
from murmura.swarm.inputs.data.examples.layout import Layout, Layouts, key_of
from murmura.swarm.inputs.data.examples.messages import transcript_in
from murmura.swarm.inputs.data.tasks import names
from murmura.swarm.inputs.data.tasks.prediction import determines, evidence, gives_away
from murmura.swarm.inputs.data.tasks.profile import (
    FEW,
    MOST,
    PASSAGE_BYTES,
    Column,
    Rows,
    profile_of,
    tables_in,
)
from murmura.swarm.inputs.data.tasks.ranking import ranked_answers

_DOCUMENT_BYTES: Final = 500
"""Beside longer texts, a category is as likely to be metadata as a label."""
_INPUTS_MAX: Final = 8
_CERTAIN_INPUTS_MAX: Final = 3
_PROPOSALS_MAX: Final = 3
_UNNAMED: Final = ColumnsSpec()


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    certain: ColumnsSpec | None = None
    """Applies unless the user accepts a proposal. With None, the names of the columns decide."""
    proposals: tuple[ColumnsSpec, ...] = ()
    """The readings to ask about if there is doubt, the likeliest first."""
    unused: tuple[str, ...] = ()
    """The columns that cause the doubt: they vary, and are not metadata."""
    revealing: tuple[str, ...] = ()
    """The columns that are kept out of the prompt, because they give away the likeliest answer."""

    @property
    def readings(self) -> tuple[ColumnsSpec, ...]:
        return (self.certain, *self.proposals) if self.certain else self.proposals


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
    return Task(proposals=(task.certain,)) if has_other_tables else task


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
        return _predicting(target, columns, choices) if target else Task()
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
    answer = next((column for column in columns if column.name == layout.answer), None)
    revealing = _revealing(spare, answer) if answer and determines(asked, answer) else []
    spare = [column for column in spare if column not in revealing]
    prompt = (*_names(context), *layout.prompt)
    usual = ColumnsSpec(prompt=prompt, answer=layout.answer, choices=choices)
    # Unless the columns are named, a test file without answers would be read as plain text.
    asks_with_text = [column.key for column in asked] == ["text"]
    needs_names = context or asks_with_text or choices not in ((), (layout.choices,))
    task = Task(
        certain=usual if needs_names else None,
        unused=_names(spare),
        revealing=_names(revealing),
    )
    if labels := [column for column in spare if column.is_named(names.LABEL)]:
        judging = replace(usual, prompt=(*prompt, layout.answer), answer=labels[0].name)
        return replace(task, proposals=(judging,))
    if spare:
        longer = replace(usual, prompt=(*_names(_additions(spare)), *prompt))
        return replace(task, proposals=(longer,))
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
        return Task(proposals=(ColumnsSpec(prompt=(source.name,), answer=target.name),))
    return _with_spare([source], target, columns, ())


def _with_target(columns: Sequence[Column], choices: tuple[str, ...]) -> Task:
    known = [column for pattern in names.TARGETS for column in columns if column.is_named(pattern)]
    possible = [c for c in columns if c.is_named(names.PERHAPS_LABEL) and c not in known]
    answers = [column for column in columns if column.is_named(names.PERHAPS_ANSWER)]
    is_short = sum(column.length for column in columns if column.is_prose) < _DOCUMENT_BYTES
    if known:
        is_free_text = known[0].is_prose and not known[0].is_categorical
        if not (is_free_text and any(column.is_categorical for column in possible)):
            return _predicting(known[0], columns, choices)
    elif is_short and len(possible) == 1 and not answers:
        return _predicting(possible[0], columns, choices)
    elif all(column.name.isdecimal() for column in columns):
        short = [c for c in _informative(columns) if c.is_categorical or not c.is_prose]
        if len(short) == 1 and short[0].is_categorical:
            return _predicting(short[0], columns, choices)
    ranked = ranked_answers(columns)
    texts = [column for column in columns if column.is_prose and not column.is_categorical]

    def causes_doubt(column: Column) -> bool:
        if column in (*possible, *answers) or _informative([column]):
            return True
        return is_short and column.is_categorical and evidence(texts, column) > 0

    return _proposing(ranked, columns, choices) if any(map(causes_doubt, ranked)) else Task()


def _proposing(
    ranked: Sequence[Column], columns: Sequence[Column], choices: tuple[str, ...]
) -> Task:
    """Propose a reading for each of the likeliest answers."""
    proposals = []
    for rank, target in enumerate(ranked[:_PROPOSALS_MAX]):
        inputs = _prompt_for(target, columns, choices)
        if target.is_prose and not target.is_named(*names.TARGETS, names.PERHAPS_LABEL):
            # Written text answers what is asked or precedes it, and may depend on a likelier class.
            asked = [column for column in inputs if column.is_named(names.INPUT, names.CONTEXT)]
            earlier = [c for c in inputs if columns.index(c) < columns.index(target)]
            classes = [c for c in _informative(ranked[:rank]) if c.is_categorical]
            inputs = [*(asked or earlier or inputs), *classes]
            inputs = [c for c in columns if c in inputs and c not in _revealing(classes, target)]
        if inputs:
            spec = ColumnsSpec(prompt=_names(inputs), answer=target.name, choices=choices)
            proposals.append(spec)
    if not proposals:
        return Task()
    return Task(proposals=tuple(proposals), unused=_names(_informative(ranked)))


def _predicting(target: Column, columns: Sequence[Column], choices: tuple[str, ...]) -> Task:
    """The answer is known. Its prompt is certain if it has a few columns, and not only a number."""
    if not (inputs := _prompt_for(target, columns, choices)):
        return Task()
    task = _with_spare(inputs, target, columns, choices)
    is_number = inputs[0].is_numeric and not inputs[0].is_named(names.INPUT)
    if len(inputs) <= _CERTAIN_INPUTS_MAX and not is_number:
        return task
    return replace(task, certain=None, proposals=task.readings, unused=(target.name, *task.unused))


def _prompt_for(
    target: Column, columns: Sequence[Column], choices: tuple[str, ...]
) -> list[Column]:
    others = [column for column in columns if column is not target and not column.is_metadata]
    inputs = _inputs(others, target)
    if target.is_prose and not (choices or target.is_categorical):  # a title would give it away
        inputs = [column for column in inputs if column.key not in ("title", "headline")] or inputs
    revealing = _revealing(inputs, target)
    inputs = [column for column in inputs if column not in revealing] or inputs[:1]
    return inputs or sorted(others, key=lambda column: -column.length)[:1]


def _revealing(columns: Iterable[Column], target: Column) -> list[Column]:
    return [c for c in columns if not c.is_named(names.INPUT) and gives_away(c, target)]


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
    """Propose the remaining columns as further inputs, and those with such a name as the target."""
    certain = ColumnsSpec(prompt=_names(inputs), answer=target.name, choices=choices)
    spare = [c for c in _informative(columns) if c not in inputs and not c.follows_from(target)]
    rivals = [c for c in spare if c.is_named(*names.TARGETS, names.PERHAPS_LABEL)]
    further = [column for column in spare if column not in rivals]
    # If no text settles the answer, the columns that predict it are inputs.
    has_text = any(column.is_prose or column.is_named(names.INPUT) for column in inputs)
    revealing = _revealing(further, target) if has_text and determines(inputs, target) else []
    proposals = [replace(certain, answer=rival.name) for rival in rivals]
    if further := [column for column in further if column not in revealing]:
        prompt = sorted([*inputs, *_additions(further)], key=columns.index)
        proposals.insert(0, replace(certain, prompt=_names(prompt)))
    return Task(
        certain=certain,
        proposals=tuple(proposals[:_PROPOSALS_MAX]),
        unused=_names(column for column in spare if column not in revealing),
        revealing=_names(revealing),
    )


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

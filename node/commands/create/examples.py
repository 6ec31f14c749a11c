"""Survey data that is read whole."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from murmura.node.commands.create.byte_model import CONTEXT
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.draft import without_defaults
from murmura.node.commands.create.findings import Dataset
from murmura.node.commands.create.hub import data_on_disk
from murmura.node.commands.create.own_data import context_for_members, own_table
from murmura.node.commands.create.rehearsal import rehearsal_for
from murmura.node.commands.create.task import with_task
from murmura.node.errors import ConfigError
from murmura.protocols.learning.notes import Say, only_progress
from murmura.protocols.run import ExamplesSpec
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.inputs.data.corpus.summary import summary_of
from murmura.swarm.inputs.data.corpus.survey import Limits, Survey, survey
from murmura.swarm.inputs.data.examples.example import Passage
from murmura.swarm.inputs.data.examples.reading import read_records
from murmura.swarm.inputs.data.examples.report import DatasetReport
from murmura.swarm.inputs.data.tasks.kinds import TaskKind
from murmura.swarm.inputs.hub.client import Meter
from murmura.swarm.inputs.huggingface.stopping import answer_ends
from murmura.swarm.inputs.model_files.folder import end_tokens

if TYPE_CHECKING:
    from murmura.node.commands.create.model_folder import ModelFolder


def survey_examples(
    place: str,
    choices: Choices,
    model: ModelFolder | None,
    say: Say,
    meter: Meter | None = None,
) -> Dataset:
    """Read and tokenize all of the data, and `say` what it has. Raises ConfigError, DataError."""
    limits = model.limits if model else Limits(conversation=0, text=choices.context or CONTEXT)
    has_weights = model is not None and model.has_weights
    options, kind = _located(place, choices, say, meter, has_weights=has_weights)
    may_be_facts = has_weights and kind.may_be_facts and not choices.validation
    report = DatasetReport()
    try:
        found = survey(
            options,
            model.spec if model else None,
            limits,
            report,
            held_out=choices.validation,
            chat_template=choices.chat_template and kind is not TaskKind.CONTINUATIONS,
            teach=choices.teach or (None if may_be_facts else "skill"),
        )
    except OSError as error:
        raise ConfigError(
            f"cannot prepare the data: {error.strerror or error}",
            "point TMPDIR at a directory with room for three times the text",
        ) from error
    for line in (*report.lines(), *summary_of(found)):
        say(line)
    _check_reading(report, choices)
    data = _dataset(found, kind)
    if model is not None:
        ends = set(answer_ends(found.tokenizer, found.data.chat))
        data = replace(
            data,
            rehearsal=rehearsal_for(found, choices, model),
            has_right_answers=_has_right_answers(found),
            has_new_stop_token=bool(ends) and ends.isdisjoint(end_tokens(model.path)),
        )
        if has_weights and not choices.all_weights:
            data = _with_untrained_tokens(data, found, model)
    if not choices.own_data:
        return data
    table = own_table(found, data, choices, has_weights=has_weights)
    return replace(data, table=table, context=context_for_members(found, limits))


def example_texts(place: str, choices: Choices, say: Say, meter: Meter | None) -> Iterator[str]:
    """Yield the training text of a new model. Raises ConfigError, DataError, OSError."""
    options, _ = _located(place, choices, only_progress(say), meter, has_weights=False)
    for record in read_records(options.pattern, options, DatasetReport()):
        if record.validation:
            continue
        if isinstance(record.example, Passage):
            yield record.example.text
        else:
            yield from (message.content for message in record.example.messages)


def _located(
    place: str, choices: Choices, say: Say, meter: Meter | None, *, has_weights: bool
) -> tuple[ExamplesSpec, TaskKind]:
    place = data_on_disk(place, choices.subset, choices.split, say=say, meter=meter)
    # The path is absolute because a service runs in another working directory.
    options = reading_options(str(Path(place).expanduser().absolute()), choices)
    return with_task(options, choices, say, has_weights=has_weights)


def reading_options(pattern: str, choices: Choices) -> ExamplesSpec:
    """Validate the options that say how files are read. Raises ConfigError."""
    table = {
        "kind": "examples",
        "pattern": pattern,
        "sha256": "0" * 64,
        "encoding": choices.encoding,
        "subset": choices.subset,
        "train_split": choices.split,
        "column": choices.column,
        "columns": choices.columns,
    }
    try:
        return decode(ExamplesSpec, table)
    except SchemaError as error:
        name = f"data.{error.path}" if "." in error.path else f"--{error.path}"
        raise ConfigError(f"{name}: {error.problem}") from error


def _check_reading(report: DatasetReport, choices: Choices) -> None:
    """Stop unless the data was read as the user expects. Raises ConfigError."""
    expects_table = choices.column not in ("", "text") or any(choices.columns.values())
    if expects_table and not report.has_columns:
        raise ConfigError(
            "the options for columns would have no effect, because no table was read",
            "omit them to train on the text as it is, or pass a table, such as a CSV or JSONL file",
        )
    if not report.omits_most or choices.partial_data:
        return
    omissions = report.first_omissions
    if not choices.confirm(f"Most of the data is left out ({omissions}). Train on the rest?"):
        raise ConfigError(
            f"most of the data would be left out ({omissions})",
            "to train on the rest, use `murmura new PATH --partial-data`. Otherwise correct the"
            " data, or read it differently, as with `murmura new PATH --prompt-column NAME"
            " --answer-column NAME`",
        )


def _has_right_answers(found: Survey) -> bool:
    from murmura.swarm.training.answers.sampled import has_right_answers  # loads torch

    if found.teach != "skill" or found.data.chat is None:
        return False
    corpus = replace(found.corpus, labels=found.data.columns.labels)
    return has_right_answers(corpus, found.tokenizer.backend_tokenizer, found.data.chat)


def _with_untrained_tokens(data: Dataset, found: Survey, model: ModelFolder) -> Dataset:
    """Test the added tokens, whether the chat template or the data writes them."""
    added = found.tokenizer.added_tokens_decoder
    stored = found.corpus.distinct_tokens()
    rows = model.untrained_rows(
        read={max(token, ~token) for token in stored} & added.keys(), written=stored & added.keys()
    )
    texts = {token: added[token].content for token in sorted(rows.tokens)}
    return replace(
        data, untrained_tokens=texts, token_targets=rows.targets, row_deviation=rows.deviation
    )


def _dataset(found: Survey, kind: TaskKind) -> Dataset:
    held_out = found.corpus.validation
    windows = -(-int(held_out["length"].sum()) // found.context)
    return Dataset(
        table=without_defaults(found.data),
        context=found.context,
        sequences=found.data.training_sequences,
        tokens=found.data.training_tokens,
        validation_sequences=windows if found.corpus.is_bytes else len(held_out),
        teach=found.teach,
        is_plain_text=found.data.chat is None,
        has_labels=bool(kind.labels)
        or (kind is TaskKind.RECURRING_ANSWERS and found.teach == "skill"),
    )

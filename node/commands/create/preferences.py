"""Decide whether a new run teaches preferences, and which options that implies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from murmura.node.commands.create.choices import DEFAULT_RANK, Choices
from murmura.node.commands.create.findings import Dataset
from murmura.node.errors import ConfigError
from murmura.protocols.run.data import ColumnsSpec
from murmura.protocols.run.training import TrainingSpec
from murmura.protocols.run.traits import Feature, traits_of
from murmura.protocols.shown import shown
from murmura.swarm.inputs.data.tasks.pairs import pair_columns, rating_column
from murmura.swarm.runtime.planning.tables import Commented, Table

_NAMING: Final = "`murmura new PATH --answer-column NAME --rejected-column NAME`"
_IMITATING: Final = "`murmura new PATH --teach skill`"


def preference_columns(
    rows: Sequence[Mapping[str, Any]],
    named: ColumnsSpec,
    choices: Choices,
    *,
    has_weights: bool,
) -> ColumnsSpec | None:
    """Return the columns of the pairs, or None if the run learns no pairs. Raises ConfigError."""
    columns = pair_columns(rows, named)
    obstacle = _obstacle(choices, has_weights=has_weights)
    if choices.teach == "preferences":
        if columns is None:
            raise ConfigError(
                "preferences need a table with the columns 'chosen' and 'rejected'",
                f"name others with {_NAMING}",
            )
        if obstacle:
            raise ConfigError(obstacle)
        return columns
    if choices.teach or named.answer or named.messages:
        return None
    if columns is None:
        if has_weights and (column := rating_column(rows)):
            raise ConfigError(
                f"the column {shown(repr(column))} suggests preferences, so the run might learn"
                " the bad answers too",
                f"preferences need a column of better and one of worse answers: {_NAMING}."
                f" To learn all answers, use {_IMITATING}",
            )
        return None
    if obstacle:
        raise ConfigError(
            f"the rejected answers would not be used, because {obstacle}",
            f"to learn only the chosen ones, use {_IMITATING}",
        )
    return columns


def with_adapters(choices: Choices, data: Dataset) -> Choices:
    """Preferences train adapters, so that the reference model takes no memory of its own."""
    if data.teach != "preferences":
        return choices
    if choices.all_weights:
        raise ConfigError(
            "preferences train only adapters",
            "omit --all-weights, or imitate the chosen answers with `murmura new PATH --teach skill`",
        )
    return replace(choices, rank=choices.rank or DEFAULT_RANK)


def preference_keys(data: Dataset) -> Table:
    """Return these keys of `[training]`."""
    if data.teach != "preferences":
        return {}
    return {
        "teach": Commented("preferences", "with DPO; the loss starts at 0.693"),
        "beta": Commented(TrainingSpec().beta, "higher keeps the model closer to where it began"),
    }


def _obstacle(choices: Choices, *, has_weights: bool) -> str:
    if not has_weights:
        return "preferences need a pretrained model"
    if choices.rehearse:
        return "a run that rehearses cannot learn preferences"
    return traits_of(choices.run_mode).refusal(choices.run_mode, Feature.PREFERENCES)

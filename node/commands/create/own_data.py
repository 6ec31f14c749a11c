"""The `[data]` table of a run to which each member brings its own data."""

from __future__ import annotations

import math

from murmura.node.commands.create.byte_model import MUON_PASSES
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.draft import without_defaults
from murmura.node.commands.create.findings import Dataset
from murmura.node.commands.create.fine_tuning import PASSES, TUNING_PASSES, samples_min
from murmura.node.commands.create.length import AUTOMATIC
from murmura.protocols.run.data import LocalFiles
from murmura.swarm.inputs.data.corpus.survey import Limits, Survey, format_for_members
from murmura.swarm.runtime.planning.tables import Table


def own_table(found: Survey, dataset: Dataset, choices: Choices, *, has_weights: bool) -> Table:
    """Return a table whose shared keys do not identify the founder's data."""
    data = found.data
    local = {key: value for key, value in without_defaults(data).items() if key in LocalFiles.LOCAL}
    sequence_tokens = None
    if not found.corpus.is_bytes:
        sequence_tokens = round(data.training_tokens / data.training_sequences)
    return {
        "kind": "own",
        **local,
        "passes_max": choices.passes
        or _passes_max(found, dataset, choices, has_weights=has_weights),
        "held_out": choices.validation or None,
        "fedprox": choices.fedprox or None,
        "sequence_tokens": sequence_tokens,
        "chat": without_defaults(format_for_members(found)) or None,
    }


def context_for_members(found: Survey, limits: Limits) -> int:
    """Leave room for longer examples than the founder's."""
    if found.data.chat is None:
        return limits.text
    return min(limits.conversation, max(limits.text, 2 << found.context.bit_length()))


def _passes_max(found: Survey, dataset: Dataset, choices: Choices, *, has_weights: bool) -> int:
    """Return the default limit on a member's passes. It never shortens the founder's default run."""
    if found.corpus.is_bytes:
        return MUON_PASSES
    usual = TUNING_PASSES if has_weights else PASSES
    if choices.length != AUTOMATIC and found.teach == "skill":
        return usual
    least = samples_min(dataset, has_weights=has_weights)
    return max(usual, math.ceil(least / dataset.sequences))

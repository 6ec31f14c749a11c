"""Decide whether a new run rehearses, and tell the founder."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.findings import Dataset
from murmura.node.errors import ConfigError
from murmura.protocols.learning.notes import Note, Topic
from murmura.protocols.run.training import SYSTEM_CHARACTERS_MAX, RehearsalSpec
from murmura.swarm.inputs.data.corpus.encoding import TokenEncoder
from murmura.swarm.inputs.data.corpus.survey import Survey, format_for_members
from murmura.swarm.inputs.data.corpus.system import usual_system
from murmura.swarm.runtime.planning.tables import Commented
from murmura.swarm.training.rehearsal.rows import fitting_context

if TYPE_CHECKING:
    from murmura.node.commands.create.model_folder import ModelFolder

_VARIED_FACTS: Final = 0.6
"""A skill's prompts are never varied, because their exact words may matter."""


def rehearsal_for(found: Survey, choices: Choices, model: ModelFolder) -> RehearsalSpec | None:
    """Needs only the tokenizer. Raises ConfigError, DataError."""
    if choices.rehearse and not model.has_weights:
        raise ConfigError(
            "a model without weights knows nothing to rehearse",
            "use `murmura new PATH --no-rehearse`",
        )
    is_usual = model.has_weights and found.teach == "facts"
    if not (is_usual if choices.rehearse is None else choices.rehearse):
        return None
    chat = format_for_members(found) if choices.own_data else found.data.chat
    encoder = TokenEncoder(model.spec, found.tokenizer, chat)
    system = ""
    if chat is not None and not choices.own_data:  # the run must reveal nothing of private data
        system = usual_system(found.corpus, found.tokenizer.backend_tokenizer, chat)
        system = system[:SYSTEM_CHARACTERS_MAX]
    return RehearsalSpec(
        context=fitting_context(encoder, chat, model.limits.conversation, system),
        system=system,
        varied=_VARIED_FACTS if found.teach == "facts" else 0.0,
    )


def rehearsal_table(rehearsal: RehearsalSpec | None) -> Commented | None:
    if rehearsal is None:
        return None
    keys = {
        "share": Commented(rehearsal.share, "generic conversations per training sample"),
        "weight": Commented(rehearsal.weight, "of their KL divergence from the base model"),
        "context": Commented(rehearsal.context, "their longest, in tokens"),
        "varied": Commented(rehearsal.varied, "share of your questions that borrow their words"),
        "system": Commented(rehearsal.system or None, "your data's, in every second one"),
    }
    return Commented(keys, "preserves the model's other answers")


def rehearsal_advice(choices: Choices, data: Dataset) -> Iterator[Note]:
    if data.rehearsal is not None:
        added = data.work_tokens(staged=bool(choices.stages)) / data.sequence_tokens - 1
        yield (
            Topic.GOAL.detail(
                "Rehearsal: generic conversations help the model keep its other answers, and add about"
                f" {added:.0%} to the computation (`murmura new PATH --no-rehearse` omits them)"
            )
        )

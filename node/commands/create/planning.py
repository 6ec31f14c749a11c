"""Plan a run from the choices and the findings. It reads neither the data nor the machine."""

from __future__ import annotations

from murmura.node.commands.create.advice import advice_on
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.draft import Draft
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.failover import with_failover
from murmura.node.commands.create.findings import Findings
from murmura.node.commands.create.fitting import Model, fitted_draft
from murmura.node.commands.create.link import adapted_to_link
from murmura.node.commands.create.members import sized_for_members
from murmura.node.commands.create.preferences import with_adapters
from murmura.node.commands.create.remote_experts import with_hosts
from murmura.protocols.learning.notes import Say


def planned_draft(choices: Choices, found: Findings, model: Model | None, say: Say) -> Draft:
    """Choose all settings, and `say` what they are. Raises ConfigError, DataError.

    Args:
      model: None stands for the built-in model.
    """
    choices = with_adapters(choices, found.data)
    draft = fitted_draft(choices, found, model, say) if model else draft_run(choices, found)
    draft = sized_for_members(draft, choices, found, say)
    draft = adapted_to_link(draft, choices, found, say)
    if model and choices.has_remote_experts:
        draft = with_hosts(draft, choices, found, say)
    draft = with_failover(draft, choices, say)
    for note in advice_on(draft.run(), choices, found):
        say(note)
    return draft

"""Chooses how many rows a pipeline on GPUs packs into each microbatch.

Every microbatch reads all weights and launches all kernels, so larger ones waste less of a card.
But fewer of them leave stages and links idle for longer.
"""

from __future__ import annotations

import itertools
from typing import Final

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.draft import Draft
from murmura.node.commands.create.findings import Findings
from murmura.node.stored.forecast.hardware import Hardware
from murmura.node.stored.forecast.memory import forecasts, least_need
from murmura.node.stored.forecast.plan import estimate
from murmura.protocols.run import RunSpec
from murmura.swarm.planning.sample_cost import mean_tokens
from murmura.swarm.planning.tables import Commented

_TOKENS_MAX: Final = 2048
"""In an average microbatch. An audit recomputes a whole one on a CPU."""


def with_packing(draft: Draft, choices: Choices, found: Findings) -> Draft:
    """Return the draft with the fastest microbatches that fit in memory."""
    run = draft.run()
    if choices.compute(found.machine).card is None or not _may_pack(run, found):
        return draft
    hardware = choices.hardware(found.machine)
    nodes = choices.member_count(run)
    batch = run.training.batch
    most = min(batch, max(1, int(_TOKENS_MAX / mean_tokens(run))))
    # A single pair gains too: it loses its padding, and one copy of its prompt.
    sizes = range(1 if run.objective.reads_pairs else 2, most + 1)
    drafts = [_packed(draft, batch // rows, rows) for rows in sizes if batch % rows == 0]
    fitting = [each for each in drafts if _fits(each.run(), hardware)]
    return min([*fitting, draft], key=lambda each: estimate(each.run(), hardware, nodes).seconds)


def _may_pack(run: RunSpec, found: Findings) -> bool:
    """4-bit activations need rows that begin alike. A mixture gains even if it computes padding."""
    chat = run.data.chat
    has_opening = chat is not None and chat.template != "bare"
    gains = found.attends_packed or bool(found.model and found.model.mixture)
    return has_opening and gains and run.has_examples and run.objective.can_pack


def _packed(draft: Draft, microbatches: int, rows: int) -> Draft:
    keys = {
        "microbatches": Commented(microbatches, "microbatches per step"),
        "packed": Commented(True, f"a microbatch is one row without padding (samples: {rows})"),
    }
    return draft.with_keys("pipeline", keys)


def _fits(run: RunSpec, hardware: Hardware) -> bool:
    pairs = zip(forecasts(run), itertools.cycle(hardware.memory))
    return all(machine.holds(least_need(run, part, machine)) for part, machine in pairs)

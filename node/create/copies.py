"""Whether the members of a new pipeline keep copies of its stages, and what is at risk otherwise."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from murmura.node.create.choices import Choices
from murmura.node.create.draft import Commented, Draft
from murmura.node.create.findings import Findings
from murmura.protocols.pipeline.copies.pacing import ASSUMED_BYTES_PER_S, LINK_SHARE
from murmura.protocols.run import HuggingFaceSpec

_ROUND_S_MAX: Final = 900.0
"""A crash costs up to two rounds of copies."""
_PARAMETER_BYTES: Final = 4


def with_copies(
    draft: Draft, choices: Choices, found: Findings, say: Callable[[str], None]
) -> Draft:
    """Return the draft with copies if they fit the link. Adapters have them by default."""
    model = draft.run().model.require(HuggingFaceSpec)
    stages = choices.stages
    sent_bytes = _PARAMETER_BYTES * model.parameters * (stages - 1) / stages
    round_s = sent_bytes / (LINK_SHARE * (choices.upload or ASSUMED_BYTES_PER_S))
    if model.lora is None and round_s > _ROUND_S_MAX:
        if choices.members < 2 * stages:
            say(_warning(stages, max(stages, choices.members)))
        return draft
    say(
        "Copies: members keep copies of all stages, so the run survives the loss of any one machine"
    )
    if found.has_weights and not model.published:
        say(
            "  If this machine is lost, its replacement needs the base model: keep a copy elsewhere"
        )
    if choices.upload:
        rate = Commented(choices.upload * 8 / 1e6, "copies of the stages take a tenth of this")
        draft = draft.with_keys(choices.run_mode, {"upload_mbit_s": rate})
    if model.lora is not None:
        return draft
    always = Commented("always", "every member keeps a copy of every stage")
    return draft.with_keys(choices.run_mode, {"copies": always})


def _warning(stages: int, machines: int) -> str:
    single = 2 * stages - machines
    which = ", ".join(map(str, range(stages)))
    some = "" if single == stages else f"{single} of "
    return (
        f"Warning: the stages are too large to copy between members. With {machines} machines,"
        f" {some}stages {which} will exist only once, and losing one machine loses the model."
        f" Use {2 * stages} machines, tune adapters, or keep a copy with `murmura export PATH`"
    )

"""Chooses how long the sequences of an amendment's data may be. Loads the data readers."""

from __future__ import annotations

from pathlib import Path

from murmura.node.stored.run.versions import read_version
from murmura.protocols.owner.amendments.amendment import STATED_CONTEXT
from murmura.protocols.owner.amendments.chain import Chain
from murmura.swarm.inputs.data.corpus.opening import longest_cached_conversation
from murmura.swarm.inputs.data.corpus.survey import DEFAULT_LIMITS, Limits
from murmura.swarm.inputs.model_files.folder import CONFIG, read_json


def limits_for(chain: Chain, folder: Path, stated: int | None) -> Limits:
    """Conversations may outgrow a context that was only fitted to the earlier ones.

    Documents continue in the next sequence, so they lose nothing.
    """
    run = chain.run
    context = stated or run.model.context
    model = run.model.directory
    if stated or model is None or _was_chosen(chain, folder):
        return Limits(conversation=context, text=context)
    largest = min(_positions_of(Path(model.folder)), DEFAULT_LIMITS.conversation)
    return Limits(conversation=max(context, largest), text=context)


def _was_chosen(chain: Chain, folder: Path) -> bool:
    """A run file does not say so, but a context that cuts the run's own rows is deliberate."""
    run = chain.run
    version = read_version(folder, run.run_id)
    if version and "--context" in (version.options or ()):
        return True
    if any(STATED_CONTEXT in entry.amendment.summary for entry in chain.entries):
        return True
    return longest_cached_conversation(run, folder) > run.model.context


def _positions_of(model: Path) -> int:
    """Raises DataError."""
    config = read_json(model / CONFIG)
    config = config.get("text_config") or config
    positions = config.get("max_position_embeddings") or config.get("n_positions")
    return int(positions or DEFAULT_LIMITS.conversation)

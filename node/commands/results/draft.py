"""Checks and loads the model of `--draft`. Loads torch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.results.model_file import open_model
from murmura.node.errors import ConfigError
from murmura.swarm.inputs.huggingface.decoding import cached_context, can_rewind
from murmura.swarm.inputs.huggingface.text_model import TokenTextModel
from murmura.swarm.inputs.inference.drafting import DraftedSession
from murmura.swarm.inputs.inference.source import Source
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.tokenizers.loading import open_tokenizer
from murmura.swarm.results.staged_inference.drafter import DraftModel, ModelDrafter

_SAME_FAMILY: Final = "choose a small model of the same family"


def with_draft(
    source: Source, locate: Callable[[], Path], device: str, say: Callable[[str], None]
) -> Source:
    """Return a source whose answers use drafts. Raises what `explained_errors` takes.

    Args:
      locate: returns the draft model's directory, and may download it.
    """
    open_verifier = source.open_verifier
    if open_verifier is None:
        raise ConfigError(
            "--draft needs a node of this release that is running a pipeline",
            "omit --draft; it saves trips through the stages, which local weights do not need",
        )
    if source.folder is None:
        raise ConfigError("--draft needs a run of a Hugging Face model", "omit --draft")
    config = open_config(source.folder)
    _require_rewinding(config, "the run's model", "omit --draft")
    if not (place := locate().expanduser()).exists():
        raise ConfigError(
            f"--draft: there is no directory {place}", "name a model's directory or its Hub name"
        )
    small = open_model(place, device)
    if small.tokenizer is None or not _share_tokens(source.folder, small):
        raise ConfigError("the draft model's vocabulary differs from the run's", _SAME_FAMILY)
    network: Any = small.module.network
    _require_rewinding(network.config, "the draft model", "choose one with attention layers only")
    context = cached_context(config)
    model = DraftModel(
        small.module,
        min(context, cached_context(network.config)),
        min(source.model.vocabulary, network.config.get_text_config().vocab_size),
    )
    if model.context < context:
        say(f"drafts end after {model.context:,} tokens, which is the draft model's context")
    drafted = replace(
        source.model, open_session=lambda: DraftedSession(open_verifier(), ModelDrafter(model))
    )
    return replace(source, model=drafted, description=f"with drafts, {source.description}")


def _share_tokens(folder: Path, small: TokenTextModel) -> bool:
    """Either may have further tokens at the end, such as those of a chat format."""
    ours = open_tokenizer(folder).get_vocab().items()
    theirs = small.tokenizer.get_vocab().items()
    return bool(ours <= theirs or theirs <= ours)


def _require_rewinding(config: Any, name: str, hint: str) -> None:
    if not can_rewind(config):
        raise ConfigError(
            f"{name} has recurrent or compressed states, so it cannot take back a wrong draft", hint
        )

"""`murmura new --size`: a model directory with a new config, a tokenizer and no weights."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.create.architecture import MIXTURE_TYPE, llama_of_size
from murmura.node.commands.create.choices import DEFAULT_TOKENIZER, Choices
from murmura.node.commands.create.created_files import store_created
from murmura.node.commands.create.own_tokenizer import (
    needs_own_tokenizer,
    train_tokenizer,
    vocabulary_for,
)
from murmura.node.commands.create.scaling_rules import context_for
from murmura.node.errors import ConfigError, file_error
from murmura.protocols.learning.notes import Say, Topic
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.hub import download, is_hub_name
from murmura.swarm.inputs.model_files.folder import CONFIG, TOKENIZER, TOKENIZER_EXTRAS
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer

_TOKENIZER_FILES: Final = (
    TOKENIZER,
    "tokenizer_config.json",
    "special_tokens_map.json",
    *TOKENIZER_EXTRAS,
)


def create_model(choices: Choices, texts: Iterable[str], say: Say) -> Path:
    """Return the directory. `texts` are read only for a new tokenizer. Raises NodeError."""
    is_own = needs_own_tokenizer(choices)
    tokenizer = choices.tokenizer or DEFAULT_TOKENIZER
    try:
        if is_own:
            say(Topic.MODEL.progress("Training a tokenizer on the data"))
            files = train_tokenizer(texts, vocabulary_for(choices))
        else:
            files = _tokenizer_files(tokenizer)
        loaded = _loaded(files, MIXTURE_TYPE if choices.moe else "llama")
    except DataError as error:
        raise ConfigError(str(error)) from error
    except OSError as error:
        failure = "cannot train a tokenizer" if is_own else f"cannot read the tokenizer {tokenizer}"
        raise file_error(error, failure) from error
    if loaded.eos_token_id is None:
        raise ConfigError(f"the tokenizer {tokenizer} has no EOS token to separate documents")
    tokens = max(loaded.get_vocab().values()) + 1
    model = llama_of_size(choices.size, tokens=tokens, stages=choices.stages, experts=choices.moe)
    if not choices.tokenizer:
        used = f"the tokenizer of {tokenizer}, which suits English and code"
        used = f"a tokenizer of {tokens:,} tokens, trained on the data" if is_own else used
        say(Topic.MODEL.summary(f"Using {used} (`murmura new PATH --tokenizer NAME` changes it)"))
    config = model.config(
        context=choices.context or context_for(model.parameters),
        bos=loaded.bos_token_id,
        eos=loaded.eos_token_id,
    )
    return store_created(files | {CONFIG: json.dumps(config, indent=2).encode()}, choices.state_dir)


def _tokenizer_files(place: str) -> dict[str, bytes]:
    folder = Path(place).expanduser()
    if is_hub_name(place):
        folder = download(place, patterns=(CONFIG, *_TOKENIZER_FILES), needs_weights=False)
    if not all((folder / name).is_file() for name in _TOKENIZER_FILES[:2]):
        raise DataError(
            f"{place} is neither a directory nor a Hub model with {TOKENIZER} and"
            " tokenizer_config.json, as a tokenizer's save_pretrained writes them"
        )
    paths = (folder / name for name in _TOKENIZER_FILES)
    return {path.name: path.read_bytes() for path in paths if path.is_file()}


def _loaded(files: dict[str, bytes], model_type: str) -> Any:
    """Load the tokenizer as part of a model, whose type can change its behaviour."""
    config = json.dumps({"model_type": model_type}).encode()
    with tempfile.TemporaryDirectory(prefix="murmura-tokenizer-") as folder:
        for name, content in (files | {CONFIG: config}).items():
            Path(folder, name).write_bytes(content)
        return load_tokenizer(Path(folder))

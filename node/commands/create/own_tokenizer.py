"""Train a tokenizer for a model of `--size`, on the run's data."""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from murmura.node.commands.create.architecture import llama_of_size
from murmura.node.commands.create.choices import NEW_TOKENIZER, Choices
from murmura.node.errors import ConfigError
from murmura.swarm.inputs.model_files.extra import using_libraries

_DEFAULT_TOKENS: Final = 49_152
"""The vocabulary of `DEFAULT_TOKENIZER`."""
_DOMINANT_SHARE: Final = 0.5
_WANTED_SHARE: Final = 0.3
_VOCABULARIES: Final = tuple(1 << bits for bits in range(15, 8, -1))
_PIECE_CHARACTERS: Final = 1024
"""Bounds the length of a word, with whose square the time of training grows."""


def needs_own_tokenizer(choices: Choices) -> bool:
    """Members get the tokenizer, so it must not be made of data that stays at home."""
    if choices.tokenizer or choices.own_data or not choices.size:
        return choices.tokenizer == NEW_TOKENIZER
    return _embedding_share(choices, _DEFAULT_TOKENS) > _DOMINANT_SHARE


def vocabulary_for(choices: Choices) -> int:
    """Return the most tokens that leave most of the model's size to its layers."""
    fitting = (each for each in _VOCABULARIES if _embedding_share(choices, each) <= _WANTED_SHARE)
    return next(fitting, _VOCABULARIES[-1])


def train_tokenizer(texts: Iterable[str], vocabulary: int) -> dict[str, bytes]:
    """Return the files of a byte-level BPE tokenizer like GPT-2's. Raises DataError, OSError."""
    with using_libraries():
        from transformers import GPT2Tokenizer

    tokenizer = GPT2Tokenizer().train_new_from_iterator(
        _pieces(texts), vocabulary, min_frequency=2, show_progress=False
    )
    with tempfile.TemporaryDirectory(prefix="murmura-tokenizer-") as folder:
        tokenizer.save_pretrained(folder)
        return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


def _embedding_share(choices: Choices, tokens: int) -> float:
    with suppress(ConfigError):  # the embedding alone exceeds the size
        model = llama_of_size(
            choices.size, tokens=tokens, stages=choices.stages, experts=choices.moe
        )
        return model.embedding_parameters / model.parameters
    return 1.0


def _pieces(texts: Iterable[str]) -> Iterator[str]:
    for text in texts:
        for start in range(0, len(text), _PIECE_CHARACTERS):
            yield text[start : start + _PIECE_CHARACTERS]

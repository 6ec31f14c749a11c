"""Describe to the user what a new run will train on."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from typing import Final

from murmura.protocols.learning.notes import Note, Topic
from murmura.protocols.shown import counted, shown
from murmura.swarm.inputs.data.corpus.survey import Survey

_SPAN_CHARACTERS: Final = 600
_SPANS: Final = 12


def summary_of(found: Survey) -> Iterator[Note]:
    corpus = found.corpus
    lengths = corpus.training["length"]
    if corpus.is_bytes:
        yield Topic.ROWS.detail(f"Training: {lengths.sum():,} bytes")
    else:
        yield Topic.ROWS.detail(
            f"Training: {counted(len(lengths), _unit(found))} with {corpus.training_tokens:,} tokens; context length {found.context:,}"
        )
    yield Topic.VALIDATION.detail(f"Validation: {_validation(found)}")
    if corpus.duplicates:
        shared = "no prompt" if found.data.split and found.data.split.by_prompt else "none"
        yield Topic.OMISSIONS.summary(
            f"Duplicates: {counted(corpus.duplicates, 'sequence')} left out, so that {shared} is in both training and validation data"
        )
    if found.ambiguous and found.teach == "facts":
        yield (
            Topic.ROWS.warning(
                f"rows give different answers to {counted(len(found.ambiguous), 'question')},"
                f' such as "{shown(min(found.ambiguous))}"; the model may give any of them'
            )
        )
    yield Topic.EXAMPLE.detail("Example, with the learned tokens in [[ ]]:")
    first = corpus.training[corpus.training["is_text"].argmin()]  # a conversation, if there is one
    yield from _quoted(_example(found, corpus.read(first)))
    if corpus.has_pairs:
        yield Topic.EXAMPLE.detail("It is preferred to:")
        answer = itertools.dropwhile(lambda token: token < 0, corpus.read_pair(first).rejected)
        yield from _quoted(_example(found, answer))


def _unit(found: Survey) -> str:
    return "pair" if found.corpus.has_pairs else "sequence"


def _quoted(text: str) -> Iterator[Note]:
    return (Topic.EXAMPLE.detail(f"  | {shown(line.expandtabs(4))}") for line in text.split("\n"))


def _validation(found: Survey) -> str:
    corpus = found.corpus
    lengths = corpus.validation["length"]
    if not len(lengths) and found.teach == "facts":
        return "none, because a fact that is held out cannot be learned"
    if not len(lengths):
        return "none, so the run reports no validation loss and keeps no best model"
    size = f"{lengths.sum():,} bytes" if corpus.is_bytes else counted(len(lengths), _unit(found))
    if corpus.given:
        return f"{size} from the dataset's own split"
    return (
        f"{size}, sampled and never trained on (during the run `murmura eval --list` lists them;"
        " `murmura new PATH --validation 0` trains on all)"
    )


def _example(found: Survey, stored: Iterable[int]) -> str:
    """Decode a sequence from the tokens that are trained."""
    tokens: list[int] = []
    spans: list[str] = []
    length = 0
    for learned, group in itertools.groupby(stored, key=lambda token: token >= 0):
        if len(spans) == _SPANS:
            return "".join(spans) + " ..."
        tokens += (max(token, ~token) for token in group)
        text = _decode(found, tokens)  # from the start, because spacing depends on earlier tokens
        span = _shortened(text[length:])
        length = len(text)
        spans.append(f"[[{span}]]" if learned else span)
    return "".join(spans).rstrip("\n")


def _decode(found: Survey, tokens: list[int]) -> str:
    if found.tokenizer is None:
        return bytes(tokens).decode("utf-8", "ignore").replace("\0", "")
    return str(found.tokenizer.backend_tokenizer.decode(tokens, skip_special_tokens=False))


def _shortened(text: str) -> str:
    half = _SPAN_CHARACTERS // 2
    return text if len(text) <= _SPAN_CHARACTERS else f"{text[:half]} ... {text[-half:]}"

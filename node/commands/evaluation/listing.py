"""List a run's held-out rows. It needs the tokenizer, but no weights."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.evaluation.rows import Rows
from murmura.protocols.run import RunSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from murmura.swarm.training.answers.questions import conversations, questions_in

_START_TOKENS: Final = 60


def held_out_rows(run: RunSpec, rows: Rows) -> list[dict[str, Any]]:
    """Return each row's source, and its question or first words, in the dataset's order."""
    return [
        {"source": source or None, "text": text.strip()}
        for _, source, text in sorted(_texts(run, rows))
    ]


def _texts(run: RunSpec, rows: Rows) -> Iterator[tuple[int, str, str]]:
    """Yield each row's position, source and text."""
    corpus = rows.corpus
    split = rows.corpus.validation
    chat = run.data.chat_format
    tokenizer = None
    if run.model.has_tokenizer:
        tokenizer = load_tokenizer(Path(run.model.folder)).backend_tokenizer

    def decode(tokens: Iterable[int]) -> str:
        learned = [token for token in tokens if token >= 0]
        return tokenizer.decode(learned) if tokenizer else bytes(learned).decode("utf-8", "ignore")

    for passage in split[split["is_text"]]:
        start = int(passage["start"])
        source = rows.origins.line_of(start, lambda span: decode(corpus.tokens[span]))
        yield start, source, decode(corpus.read(passage)[:_START_TOKENS]).replace("\0", "\n")
    if tokenizer is not None and isinstance(chat, ChatFormat):
        for question in questions_in(corpus, conversations(split), tokenizer, chat):
            yield question.start, rows.origins.of(question.start), question.text

"""List a run's held-out rows. It needs the tokenizer, but no weights."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from murmura.node.evaluation.rows import Rows
from murmura.protocols.run import RunSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.answers.questions import conversations, questions_in
from murmura.swarm.tokenizers.loading import load_tokenizer

_START_TOKENS: Final = 60


def held_out_rows(run: RunSpec, rows: Rows) -> list[dict[str, Any]]:
    """Return each row's source, and its question or first words, in the dataset's order."""
    return [
        {"source": rows.origins.of(start) or None, "text": text.strip()}
        for start, text in sorted(_texts(run, rows))
    ]


def _texts(run: RunSpec, rows: Rows) -> Iterator[tuple[int, str]]:
    corpus = rows.corpus
    split = rows.corpus.validation
    chat = run.data.chat_format
    tokenizer = None
    if run.model.has_tokenizer:
        tokenizer = load_tokenizer(Path(run.model.folder)).backend_tokenizer
    for passage in split[split["is_text"]]:
        tokens = [token for token in corpus.read(passage)[:_START_TOKENS] if token >= 0]
        text = tokenizer.decode(tokens) if tokenizer else bytes(tokens).decode("utf-8", "ignore")
        yield int(passage["start"]), text.replace("\0", "\n")
    if tokenizer is not None and isinstance(chat, ChatFormat):
        for question in questions_in(corpus, conversations(split), tokenizer, chat):
            yield question.start, question.text

"""Real text that every installation has: the documentation and the code of Python's standard library."""

from __future__ import annotations

import ast
import json
import random
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics
from typing import Final

_VOCABULARY: Final = 1024
"""A published vocabulary would be many times the size of these models."""
_DOCUMENT_CHARACTERS: Final = 1000
_DOCUMENTS_MAX: Final = 3000
_TEST_SHARE: Final = 0.1
_SHARDS: Final = 4
_DOCUMENTED: Final = (ast.Module, ast.ClassDef, ast.FunctionDef)


@dataclass(frozen=True, slots=True)
class Corpus:
    folder: Path
    """Has the training documents as JSONL shards."""
    training: list[str]
    test: list[str]
    """No daemon sees these."""


def prose() -> str:
    trees = map(ast.parse, _modules())
    nodes = (node for tree in trees for node in ast.walk(tree) if isinstance(node, _DOCUMENTED))
    texts = [*topics.values(), *filter(None, map(ast.get_docstring, nodes))]
    paragraphs = (paragraph for text in texts for paragraph in text.split("\n\n"))
    return "\n\n".join(dict.fromkeys(paragraphs))


def code() -> str:
    return "".join(_modules())


def write_corpus(folder: Path, text: str) -> Corpus:
    starts = range(0, len(text), _DOCUMENT_CHARACTERS)
    documents = [text[start : start + _DOCUMENT_CHARACTERS] for start in starts]
    documents = random.Random(0).sample(documents, min(len(documents), _DOCUMENTS_MAX))
    tested = max(1, round(_TEST_SHARE * len(documents)))
    corpus = Corpus(folder, documents[tested:], documents[:tested])
    folder.mkdir()
    for shard in range(_SHARDS):
        rows = (json.dumps({"text": each}) + "\n" for each in corpus.training[shard::_SHARDS])
        (folder / f"{shard}.jsonl").write_text("".join(rows))
    return corpus


def write_tokenizer(folder: Path, corpus: Corpus) -> Path:
    """Train a byte-level BPE tokenizer like GPT-2's."""
    from transformers import GPT2Tokenizer

    trained = GPT2Tokenizer().train_new_from_iterator(
        corpus.training, _VOCABULARY, show_progress=False
    )
    trained.save_pretrained(folder)
    return folder


def _modules() -> Iterator[str]:
    for path in sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py")):
        yield path.read_text("utf-8")

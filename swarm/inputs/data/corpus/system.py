"""Find the system message with which a dataset's model will be used."""

from __future__ import annotations

import itertools
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.chat.render import render_prompt, system_message
from murmura.swarm.inputs.data.corpus.order import permutation
from murmura.swarm.inputs.data.corpus.split import Corpus
from murmura.swarm.inputs.data.examples.example import Message

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_ROWS: Final = 32


def usual_system(corpus: Corpus, tokenizer: Tokenizer, chat: ChatFormat) -> str:
    """Return the one that most conversations have; empty if that is the template's own, or none."""
    split = corpus.training if len(corpus.training) else corpus.validation
    rows = split[~split["is_text"]]
    counts = Counter[str]()
    for row in rows[permutation(len(rows), "system")[:_ROWS]]:
        prompt = [~token for token in itertools.takewhile(lambda t: t < 0, corpus.read(row))]
        counts[system_message(tokenizer.decode(prompt, skip_special_tokens=False), chat)] += 1
    usual = next((text for text, count in counts.items() if 2 * count > counts.total()), "")
    with suppress(UnsupportedError):
        if usual == system_message(render_prompt(chat, [Message("user", "?")]), chat):
            return ""
    return usual

"""The tokens at which a tuned model stops generating."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from murmura.protocols.run import TurnsSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.data.chat.render import stop_texts
from murmura.swarm.inputs.model_files.folder import end_tokens


def stop_tokens(
    folder: Path, tokenizer: Any, chat: ChatFormat | TurnsSpec | None
) -> tuple[int, ...]:
    """Return the model's own stop tokens, followed by those that end its training examples."""
    trained = [tokenizer.eos_token_id, *answer_ends(tokenizer, chat)]
    known = (token for token in trained if token is not None)
    return tuple(dict.fromkeys((*end_tokens(folder), *known)))


def answer_ends(tokenizer: Any, chat: ChatFormat | TurnsSpec | None) -> list[int]:
    """Return the special tokens that end an answer in this format."""
    if chat is None:
        return []
    texts = [chat.end] if isinstance(chat, TurnsSpec) else stop_texts(chat)
    added = tokenizer.added_tokens_decoder
    return [
        token
        for text in texts
        for token in tokenizer.encode(text.strip(), add_special_tokens=False)[-1:]
        if token in added
    ]

"""Tell the special tokens that structure a conversation from those that belong to its answers."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from murmura.protocols.run import TurnsSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.schema import encode
from murmura.swarm.inputs.data.chat.render import stop_texts

if TYPE_CHECKING:
    from tokenizers import Tokenizer


def content_tokens(
    backend: Tokenizer, markup: Collection[str], hidden: Collection[int | None] = ()
) -> dict[int, str]:
    """Return the special tokens, such as labels, that are neither in these texts nor `hidden`."""
    structure = "\0".join(markup)
    return {
        token: added.content
        for token, added in backend.get_added_tokens_decoder().items()
        if added.special and token not in hidden and added.content not in structure
    }


def shown_tokens(
    tokenizer: Any, chat: ChatFormat | TurnsSpec | None, stops: Collection[int]
) -> dict[int, str]:
    """Return the `content_tokens` of an `AutoTokenizer`. Without a format, its template is the markup."""
    markup = [str(tokenizer.chat_template or "")] if chat is None else markup_of(chat)
    hidden = {*stops, tokenizer.bos_token_id, tokenizer.eos_token_id, tokenizer.pad_token_id}
    return content_tokens(tokenizer.backend_tokenizer, markup, hidden)


def markup_of(chat: ChatFormat | TurnsSpec) -> list[str]:
    """Return all that a format writes around messages."""
    if isinstance(chat, TurnsSpec):
        return list(encode(chat).values())
    return [*chat.separators.values(), chat.prompt_suffix, *stop_texts(chat)]

"""Let a model in training continue a prompt from the validation data, or answer a taught row."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from torch import nn

from murmura.protocols.run import RunSpec, TurnsSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.data.chat.render import last_question
from murmura.swarm.inputs.data.legacy.chats import question_in
from murmura.swarm.inputs.data.sequences import RunText
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.training.learner.sample import Sample, beginning, write_sample

if TYPE_CHECKING:
    from tokenizers import Tokenizer


_PROMPT_TOKENS: Final = 80
"""Some words, even if a token is a byte."""


def preview(
    run: RunSpec, text: RunText, module: nn.Module, *, seconds_max: float | None = None
) -> Sample:
    """The module must be in evaluation mode."""
    writer = model_kind(run.model).writer(module, chat_format_of(run, text))
    return write_sample(writer, prompt_of(run, text, writer.tokenizer), seconds_max=seconds_max)


def chat_format_of(run: RunSpec, text: RunText) -> ChatFormat | TurnsSpec | None:
    """Return the format of the sample's prompt; None for plain text."""
    _, is_chat = text.validation_start()
    return run.data.chat_format if is_chat else None


def prompt_of(run: RunSpec, text: RunText, tokenizer: Tokenizer | None = None) -> str:
    """Return a question, or some words to continue. Without a tokenizer, tokens are bytes."""
    tokens, _ = text.validation_start()
    start = tokens[:_PROMPT_TOKENS]
    if tokenizer is None:
        return beginning(bytes(start).decode("utf-8", "ignore").replace("\0", "\n"))
    if (chat := chat_format_of(run, text)) is None:
        return beginning(tokenizer.decode([token for token in start if token >= 0]))
    prompt = tokenizer.decode(_first_prompt(tokens), skip_special_tokens=False)
    return question_in(prompt, chat) if isinstance(chat, TurnsSpec) else last_question(prompt, chat)


def _first_prompt(tokens: Sequence[int]) -> list[int]:
    after_answer = itertools.dropwhile(lambda token: token >= 0, tokens)
    return [~token for token in itertools.takewhile(lambda token: token < 0, after_answer)]

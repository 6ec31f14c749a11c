"""The rehearsed conversations as tokens, and their order. Does not import torch.

`conversations.json` is model-written. It is part of the definition of every run that rehearses, so
other conversations need a new file, and a key in `[training.rehearsal]` that selects it.
"""

from __future__ import annotations

import itertools
import json
import math
from collections.abc import Sequence
from contextlib import suppress
from importlib.resources import files
from pathlib import Path
from typing import Final

from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.run.training import REHEARSED_TOKENS_MAX, REHEARSED_TOKENS_MIN
from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.corpus.encoding import Encoder, TokenEncoder
from murmura.swarm.inputs.data.corpus.samplers import count_targets
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import Conversation, Message, Passage
from murmura.swarm.inputs.data.examples.messages import with_one_system
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.model_files.folder import has_weights
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer

_ANSWER_TOKENS_MIN: Final = 4
_WHOLE_SHARE: Final = 0.8
"""Of the rows. The others are cut short: a language that the tokenizer spells in bytes costs much."""


def conversations() -> dict[str, str]:
    """Return the answers by prompt."""
    return dict(json.loads(files(__package__).joinpath("conversations.json").read_bytes()))


def rehearsed_rows(run: RunSpec) -> list[list[int]]:
    """Tokenize the conversations of a run that rehearses. Raises DataError."""
    assert run.training.rehearsal is not None
    context = run.training.rehearsal.context
    model = run.model.require(HuggingFaceSpec)
    folder = Path(model.folder).expanduser()
    if not has_weights(folder, model.files):
        raise DataError(f"{folder} has no weights to preserve: remove [training.rehearsal]")
    positions = getattr(open_config(folder), "max_position_embeddings", None) or context
    if 0 < positions < context:
        raise DataError(f"training.rehearsal.context exceeds the model's {positions} positions")
    encoder = TokenEncoder(model, load_tokenizer(folder), run.data.chat)
    rows = _encode(encoder, run.data.chat, run.training.rehearsal.system)
    return [_within(row, context) for row in rows]


def fitting_context(encoder: Encoder, chat: ChatFormat | None, limit: int, system: str = "") -> int:
    """Return the `training.rehearsal.context` of a new run. Raises DataError."""
    lengths = sorted(map(len, _encode(encoder, chat, system)))
    usual = lengths[int(_WHOLE_SHARE * len(lengths))]
    return max(REHEARSED_TOKENS_MIN, min(usual, limit, REHEARSED_TOKENS_MAX))


def turn_at(position: int, share: float) -> int | None:
    """Return how many positions have rehearsed before this one, or None if it does not."""
    before = math.ceil(position * share)
    return before if math.ceil((position + 1) * share) > before else None


def _encode(encoder: Encoder, chat: ChatFormat | None, system: str) -> list[list[int]]:
    texts = zip(itertools.cycle(("", system)), conversations().items())
    encoded = (_row(encoder, chat, each, *pair) for each, pair in texts)
    if rows := [row for row in encoded if count_targets(row)]:
        return rows
    raise DataError(
        "the tokenizer cannot write the rehearsed text: use `murmura new PATH --no-rehearse`"
    )


def _row(
    encoder: Encoder, chat: ChatFormat | None, system: str, prompt: str, answer: str
) -> list[int]:
    if chat is not None:
        with suppress(UnsupportedError):
            turns = Message("user", prompt), Message("assistant", answer)
            messages = with_one_system((Message("system", system), *turns))
            return list(encoder.encode(Conversation(messages))[-1])
    (tokens,) = encoder.encode(Passage(f"{prompt}\n{answer}"))
    return [*(~token for token in encoder.start), *tokens]


def _within(row: Sequence[int], context: int) -> list[int]:
    """Drop the end of the answer, and the start of a prompt that leaves no room for any."""
    start = next(index for index, token in enumerate(row) if token >= 0)
    return list(row[: max(context, start + _ANSWER_TOKENS_MIN)][-context:])

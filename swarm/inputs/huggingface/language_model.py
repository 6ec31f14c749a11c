"""A Hugging Face model as a `LanguageModel`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from murmura.protocols.run import TurnsSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.chat.render import render_prompt
from murmura.swarm.inputs.data.chat.template import Template
from murmura.swarm.inputs.data.examples.example import Message
from murmura.swarm.inputs.huggingface.codec import TokenCodec
from murmura.swarm.inputs.huggingface.markup import shown_tokens
from murmura.swarm.inputs.huggingface.stopping import stop_tokens
from murmura.swarm.inputs.inference.model import (
    LanguageModel,
    Processor,
    Renderer,
    RequestError,
    Session,
)
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.model_files.folder import GENERATION_CONFIG, end_of_text, read_json
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer, open_tokenizer
from murmura.swarm.runtime.hosting.device import device_of, precision
from murmura.swarm.runtime.hosting.memory import is_out_of_memory

ONE_AT_A_TIME: Final = ("falcon_mamba", "jamba", "mamba", "zamba")
"""Their scan ignores the cached state if it is given more than one token."""
PIECE_TOKENS: Final = 512
"""A longer prompt is read in pieces, so that only its cache grows with its length."""
_SAMPLING_MAX: Final = {"temperature": 10.0, "top_p": 1.0, "min_p": 1.0, "top_k": 2**31}
_SAMPLING_KEYS: Final = {*_SAMPLING_MAX, "top_h", "typical_p", "epsilon_cutoff", "eta_cutoff"}


def language_model(
    folder: Path, open_session: Callable[[], Session], chat: ChatFormat | TurnsSpec | None
) -> LanguageModel:
    """Describe a model whose weights are elsewhere, from its small files. Raises DataError."""
    tokenizer = load_tokenizer(folder)
    config = open_config(folder).get_text_config()
    backend = open_tokenizer(folder) if isinstance(chat, TurnsSpec) else tokenizer.backend_tokenizer
    stops = stop_tokens(folder, tokenizer, chat)
    shown = shown_tokens(tokenizer, chat, stops)
    return LanguageModel(
        codec=TokenCodec(backend, end_of_text(folder) or 0, shown=shown),
        open_session=open_session,
        context=context_of(config),
        vocabulary=config.vocab_size,
        stops=frozenset(stops),
        render=renderer_of(chat),
        processors=tuple(processors_of(folder)),
        sampling=sampling_of(folder),
        has_logprobs=False,
    )


class CachedSession:
    """A sequence in a whole `transformers` model in this process."""

    step = None

    def __init__(self, network: Any) -> None:
        self._network = network
        known = inspect.signature(network.forward).parameters
        self._cache = next((n for n in ("cache", "cache_params") if n in known), "past_key_values")
        self._options: dict[str, Any] = {"logits_to_keep": 1} if "logits_to_keep" in known else {}
        self._switch = rotary_switch(network.config)
        self._tokens: list[int] = []

    def feed(self, tokens: Sequence[int]) -> Tensor:
        size = piece_tokens(self._network.config) or len(tokens)
        for start in range(0, len(tokens), size):
            logits = self._forward(tokens[start : start + size], self._options)
        return logits[-1]

    def feed_each(self, tokens: Sequence[int]) -> Tensor:
        if self._cache in self._options and self._network.config.model_type in ONE_AT_A_TIME:
            return torch.stack([self.feed([token]) for token in tokens])
        options = {name: value for name, value in self._options.items() if name == self._cache}
        return self._forward(tokens, options)

    def _forward(self, tokens: Sequence[int], options: dict[str, Any]) -> Tensor:
        start = len(self._tokens)
        self._tokens += tokens
        if self._switch is not None and start <= self._switch < len(self._tokens):
            start = 0  # the cache was computed with the other factors
            options = options | {self._cache: None}
        device = device_of(self._network)
        try:
            with torch.no_grad(), precision(device):
                ids = torch.tensor([self._tokens[start:]], device=device)
                output = self._network(input_ids=ids, use_cache=True, **options)
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            raise RequestError(
                f"{device} ran out of memory at {len(self._tokens):,} tokens: use a shorter prompt,"
                " fewer requests at once, or another device"
            ) from error
        self._options[self._cache] = getattr(output, self._cache)
        logits: Tensor = output.logits[0, -len(tokens) :]
        return logits

    def close(self) -> None:
        self._options.pop(self._cache, None)
        self._tokens = []


def piece_tokens(config: Any) -> int | None:
    """Return how many tokens of a prompt to read at once; None for all."""
    if config.model_type in ONE_AT_A_TIME:
        return None
    switch = rotary_switch(config)  # the first piece must already have the final factors
    return PIECE_TOKENS if switch is None else max(PIECE_TOKENS, switch + 1)


def renderer_of(chat: ChatFormat | TurnsSpec | None) -> Renderer | None:
    """Return the renderer for a run's format. It executes no template."""
    if chat is None:
        return None
    if isinstance(chat, TurnsSpec):
        return partial(_render_turns, chat)
    return partial(render_prompt, chat)


def template_renderer(folder: Path, adapters: Path | None = None) -> Renderer:
    """Return a renderer that executes the Jinja template of a model or its adapters. Raises DataError."""
    return partial(Template(load_tokenizer(folder, adapters)).write, prompt=True)


def _render_turns(turns: TurnsSpec, messages: Sequence[Message], tools: Sequence[str] = ()) -> str:
    text = turns.opening
    if messages[0].role == "system":
        text = turns.before_system + messages[0].content + turns.after_system
        messages = messages[1:]
    if [m.role for m in messages] != ["user", "assistant"] * (len(messages) // 2) + ["user"]:
        raise UnsupportedError("the chat template does not support this order of roles")
    after = {"user": turns.answer, "assistant": turns.end + turns.question}
    return text + "".join(message.content + after[message.role] for message in messages)


def processors_of(folder: Path) -> Iterator[Processor]:
    """Yield the repetition settings, which `transformers` applies to greedy output too."""
    from transformers import NoRepeatNGramLogitsProcessor, RepetitionPenaltyLogitsProcessor

    settings = _generation_settings(folder)
    penalty = settings.get("repetition_penalty")
    size = settings.get("no_repeat_ngram_size")
    if isinstance(penalty, int | float) and 0.01 < penalty < 100:
        yield RepetitionPenaltyLogitsProcessor(float(penalty))
    if isinstance(size, int) and size > 0:
        yield NoRepeatNGramLogitsProcessor(size)


def sampling_of(folder: Path, *, greedy: bool = False) -> dict[str, Any]:
    """Return the valid sampling settings of a generation config, or those of its greedy export."""
    settings = _generation_settings(folder)
    if greedy:
        settings = without_sampling(settings)
    found = {
        name: type(most)(value)
        for name, most in _SAMPLING_MAX.items()
        if isinstance(value := settings.get(name), int | float) and 0 <= value <= most
    }
    return found | {"temperature": 0.0} if settings.get("do_sample") is False else found


def without_sampling(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Make a generation config greedy. `transformers` refuses to save one that also has filters."""
    kept = {name: value for name, value in settings.items() if name not in _SAMPLING_KEYS}
    return kept | {"do_sample": False}


def _generation_settings(folder: Path) -> dict[str, Any]:
    file = folder / GENERATION_CONFIG
    return read_json(file) if file.is_file() else {}


def rotary_switch(config: Any) -> int | None:
    """Return the length above which a model uses other rotary factors, for all its positions."""
    rope = getattr(config, "rope_parameters", None) or {}
    if rope.get("rope_type") != "longrope":
        return None
    return int(rope.get("original_max_position_embeddings", context_of(config)))


def context_of(config: Any) -> int:
    """Return the number of tokens that a model sees at once."""
    seen = getattr(config, "max_position_embeddings", None)
    return seen if isinstance(seen, int) and seen > 1 else 1024

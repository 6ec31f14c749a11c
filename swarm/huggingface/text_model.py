"""A model folder that continues text, token by token."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn

from murmura.protocols.run import TurnsSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.chat.render import render_prompt
from murmura.swarm.data.errors import DataError
from murmura.swarm.datasets.example import Message
from murmura.swarm.hosting.device import device_of
from murmura.swarm.huggingface.adapters import ADAPTER_CONFIG, load_adapters, merged
from murmura.swarm.huggingface.folder import (
    GENERATION_CONFIG,
    end_of_text,
    end_tokens,
    files_in,
    has_weights,
    read_json,
)
from murmura.swarm.huggingface.network import CausalLm, build_whole
from murmura.swarm.huggingface.saving import ABOUT
from murmura.swarm.huggingface.stopping import answer_ends
from murmura.swarm.huggingface.tokenizer import load_tokenizer
from murmura.swarm.huggingface.tokens import open_tokenizer
from murmura.swarm.state.text_model import TEMPERATURE, drawn

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_UNFINISHED: Final = "\N{REPLACEMENT CHARACTER}"
"""What a letter looks like of which not all tokens are there."""
_LOOK_BACK: Final = 8
"""Tokens that may still change how the next ones are written."""


@dataclass(frozen=True, slots=True)
class TokenTextModel:
    """A model with its tokenizer, ready to use: the same methods as `swarm.state.text_model.TextModel`.

    Args:
      module: maps (N, T) tokens to (N, T, vocabulary) logits of the token that follows each.
      context: tokens that it sees at once.
      end: the token behind each text.
      run, step: where it comes from; empty for a folder that is not of a run.
      turns, chat: the format in which it has learned to answer; its prompts are then questions.
      stops: further tokens that end the text.
      processors: adjust the logits, as the model's generation config asks.
    """

    module: CausalLm
    tokenizer: Tokenizer
    context: int
    end: int | None
    run: str
    step: int
    turns: TurnsSpec | None = None
    chat: ChatFormat | None = None
    stops: tuple[int, ...] = ()
    processors: tuple[Callable[[Tensor, Tensor], Tensor], ...] = ()

    def generate(
        self,
        prompt: str,
        *,
        length: int = 400,
        temperature: float = TEMPERATURE,
        seed: int | None = None,
    ) -> str:
        """Return the prompt and how the model goes on with it, as `written` does."""
        return prompt + "".join(
            self.written(prompt, length=length, temperature=temperature, seed=seed)
        )

    def written(
        self,
        prompt: str,
        *,
        length: int,
        temperature: float = TEMPERATURE,
        seed: int | None = None,
    ) -> Iterator[str]:
        """Yield the text that follows, piece by piece, until it ends or has `length` bytes."""
        if self.turns is not None:
            yield "\n"
            prompt = self.turns.opening + prompt + self.turns.answer
        elif self.chat is not None:
            yield "" if self.chat.template == "bare" else "\n"
            prompt = render_prompt(self.chat, [Message("user", prompt)])
        is_plain = self.turns is None and self.chat is None
        tokens = self.tokenizer.encode(prompt, add_special_tokens=is_plain).ids
        count = 0
        context = tokens[-_LOOK_BACK:]
        new: list[int] = []
        for token in self._tokens(tokens, temperature=temperature, seed=seed):
            new.append(token)
            # A token may be part of a letter, and how one is written depends on those before it.
            before, whole = (
                self.tokenizer.decode(ids, skip_special_tokens=False)
                for ids in (context, [*context, *new])
            )
            if whole.endswith(_UNFINISHED) and len(new) < _LOOK_BACK:
                continue
            piece = whole.removeprefix(before)
            context, new = [*context, *new][-_LOOK_BACK:], []
            count += max(1, len(piece.encode("utf-8", "replace")))
            yield piece
            if count >= length:
                return

    @torch.no_grad()
    def _tokens(self, prompt: list[int], *, temperature: float, seed: int | None) -> Iterator[int]:
        generator = torch.Generator()
        if seed is None:
            generator.seed()
        else:
            generator.manual_seed(seed)
        network: Any = self.module.network
        # Versions of transformers differ in what they call it.
        known = inspect.signature(network.forward).parameters
        cache = "cache" if "cache" in known else "past_key_values"
        text = prompt[-self.context + 1 :] or [self.end or 0]
        new, state = text, None
        while True:
            if len(text) >= self.context:  # go on from the later half, with nothing computed yet
                text = new = text[-(self.context // 2) :]
                state = None
            ids = torch.tensor([new], device=device_of(self.module))
            answer = network(input_ids=ids, use_cache=True, **{cache: state})
            state = getattr(answer, cache)
            logits = answer.logits[:, -1]
            for processor in self.processors:
                logits = processor(ids.new_tensor([text]), logits)
            token = drawn(logits[0], temperature, generator)
            if token == self.end or token in self.stops:
                return
            text, new = [*text, token], [token]
            yield token


def open_folder(folder: Path) -> TokenTextModel:
    """Return the model of a folder that `murmura export`, `save_pretrained` or `peft` wrote. Raises DataError."""
    about = read_json(folder / ABOUT) if (folder / ABOUT).is_file() else {}
    step = about.get("step")
    try:
        turns = decode(TurnsSpec, about["turns"], "turns") if "turns" in about else None
        chat = decode(ChatFormat, about["chat"], "chat") if "chat" in about else None
    except SchemaError as error:
        raise DataError(f"{folder / ABOUT}: {error}") from error
    base = folder
    if (folder / ADAPTER_CONFIG).is_file():
        base, lora, adapters = load_adapters(folder)
        module = CausalLm(merged(_load(base).network, lora, adapters))
    else:
        module = _load(base)
    model = writer_of(module.eval(), base, chat=chat or turns)
    return dataclasses.replace(
        model,
        run=str(about.get("run", "")),
        step=step if isinstance(step, int) else 0,
        stops=(*model.stops, *end_tokens(folder)),
    )


def _load(folder: Path) -> CausalLm:
    module = build_whole(folder, seed=0)
    if not has_weights(folder):
        files_in(folder, 2)  # refuses weights in other formats, which were not loaded
    return module


def writer_of(
    module: CausalLm, folder: Path, *, chat: ChatFormat | TurnsSpec | None = None
) -> TokenTextModel:
    """Return a model that is here already, with the tokenizer of its folder. Raises DataError."""
    tokenizer = load_tokenizer(folder)
    turns = chat if isinstance(chat, TurnsSpec) else None
    return TokenTextModel(
        module,
        open_tokenizer(folder) if turns else tokenizer.backend_tokenizer,  # as in training
        _context_of(module.network),
        end_of_text(folder),
        run="",
        step=0,
        turns=turns,
        chat=chat if isinstance(chat, ChatFormat) else None,
        stops=(*end_tokens(folder), *answer_ends(tokenizer, chat)),
        processors=tuple(_processors(folder / GENERATION_CONFIG)),
    )


def _processors(file: Path) -> Iterator[Callable[[Tensor, Tensor], Tensor]]:
    """Yield the repetition settings, which `transformers` applies to greedy output too."""
    from transformers import NoRepeatNGramLogitsProcessor, RepetitionPenaltyLogitsProcessor

    settings = read_json(file) if file.is_file() else {}
    penalty, size = settings.get("repetition_penalty"), settings.get("no_repeat_ngram_size")
    if isinstance(penalty, int | float) and 0.01 < penalty < 100:
        yield RepetitionPenaltyLogitsProcessor(float(penalty))
    if isinstance(size, int) and size > 0:
        yield NoRepeatNGramLogitsProcessor(size)


def _context_of(network: nn.Module) -> int:
    seen = getattr(network.config, "max_position_embeddings", None)
    return seen if isinstance(seen, int) and seen > 1 else 1024

"""A model folder that continues text, token by token."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import nn

from murmura.protocols.run import TurnsSpec
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.data.errors import DataError
from murmura.swarm.hosting.device import device_of
from murmura.swarm.huggingface.adapters import ADAPTER_CONFIG, load_adapters, merged
from murmura.swarm.huggingface.folder import end_of_text, read_json
from murmura.swarm.huggingface.network import CausalLm, build_whole
from murmura.swarm.huggingface.saving import ABOUT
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
      turns: it has learned to answer, so what it is given are questions.
    """

    module: CausalLm
    tokenizer: Tokenizer
    context: int
    end: int | None
    run: str
    step: int
    turns: TurnsSpec | None = None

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
        tokens = self.tokenizer.encode(prompt, add_special_tokens=False).ids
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
            count += len(piece.encode("utf-8", "replace"))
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
            token = drawn(answer.logits[0, -1], temperature, generator)
            if token == self.end:
                return
            text, new = [*text, token], [token]
            yield token


def open_folder(folder: Path) -> TokenTextModel:
    """Return the model of a folder that `murmura export`, `save_pretrained` or `peft` wrote. Raises DataError."""
    about = read_json(folder / ABOUT) if (folder / ABOUT).is_file() else {}
    step = about.get("step")
    if (folder / ADAPTER_CONFIG).is_file():
        folder, lora, adapters = load_adapters(folder)
        module = CausalLm(merged(build_whole(folder, seed=0).network, lora, adapters))
    else:
        module = build_whole(folder, seed=0)
    model = writer_of(module.eval(), folder)
    run = str(about.get("run", ""))
    try:
        turns = decode(TurnsSpec, about["turns"]) if "turns" in about else None
    except SchemaError as error:
        raise DataError(f"{folder / ABOUT}: turns.{error}") from error
    step = step if isinstance(step, int) else 0
    return dataclasses.replace(model, run=run, step=step, turns=turns)


def writer_of(module: CausalLm, folder: Path) -> TokenTextModel:
    """Return a model that is here already, with the tokenizer of its folder."""
    context = _context_of(module.network)
    return TokenTextModel(
        module, open_tokenizer(folder), context, end_of_text(folder), run="", step=0
    )


def _context_of(network: nn.Module) -> int:
    seen = getattr(network.config, "max_position_embeddings", None)
    return seen if isinstance(seen, int) and seen > 1 else 1024

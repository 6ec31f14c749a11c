"""Text generation from a model directory."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from murmura.protocols.run import TurnsSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.adapters import (
    ADAPTER_CONFIG,
    adapted,
    add_adapters,
    load_adapters,
)
from murmura.swarm.inputs.huggingface.codec import TokenCodec
from murmura.swarm.inputs.huggingface.frozen import widened
from murmura.swarm.inputs.huggingface.language_model import (
    CachedSession,
    context_of,
    processors_of,
    renderer_of,
    sampling_of,
)
from murmura.swarm.inputs.huggingface.loading import Target, load_whole, prepare_inference
from murmura.swarm.inputs.huggingface.markup import shown_tokens
from murmura.swarm.inputs.huggingface.network import CausalLm, build_whole
from murmura.swarm.inputs.huggingface.stopping import answer_ends
from murmura.swarm.inputs.inference.completion import continue_text
from murmura.swarm.inputs.inference.model import LanguageModel, Processor, RequestError
from murmura.swarm.inputs.inference.sampling import Sampling
from murmura.swarm.inputs.model_files.folder import (
    ABOUT,
    GENERATION_CONFIG,
    end_of_text,
    end_tokens,
    files_in,
    has_weights,
    is_library,
    read_about,
)
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer, open_tokenizer

if TYPE_CHECKING:
    from tokenizers import Tokenizer


@dataclass(frozen=True, slots=True)
class TokenTextModel:
    """A model and its tokenizer, with the same methods as `swarm.inputs.inference.text_model.TextModel`.

    Args:
      module: Maps (N, T) tokens to (N, T, vocabulary) next-token logits.
      context: Context length in tokens.
      end: The end-of-text token.
      run, step: The run and step that it was exported from. Empty for other models.
      turns, chat: The chat format that it was trained with. Prompts are then questions.
      stops: Additional stop tokens.
      processors: Logits processors from the model's generation config.
      sampling: The fields of `Sampling` that it sets.
      shown: The special tokens that replies keep.
      folder: The tokenizer's directory.
      adapters: The directory of the adapters, whose tokenizer files take precedence.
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
    processors: tuple[Processor, ...] = ()
    sampling: Mapping[str, Any] = field(default_factory=dict)
    shown: Mapping[int, str] = field(default_factory=dict)
    folder: Path | None = None
    adapters: Path | None = None

    unit: ClassVar[str] = "token"

    def generate(
        self,
        prompt: str,
        *,
        length: int = 400,
        temperature: float | None = None,
        seed: int | None = None,
    ) -> str:
        """Return the prompt followed by the continuation from `written`."""
        return prompt + "".join(
            self.written(prompt, length=length, temperature=temperature, seed=seed)
        )

    def written(
        self,
        prompt: str,
        *,
        length: int,
        temperature: float | None = None,
        seed: int | None = None,
    ) -> Iterator[str]:
        """Yield the text that follows, piece by piece, until it ends or has `length` bytes."""
        if self.turns is not None or (self.chat is not None and self.chat.template != "bare"):
            yield "\n"
        model = self.language_model(skip_special_tokens=False)
        sampling = Sampling.of(self.sampling, temperature=temperature, seed=seed)
        try:
            yield from continue_text(model, prompt, sampling, length=length)
        except RequestError as error:
            raise DataError(f"the model cannot read this prompt: {error}") from error

    def language_model(self, *, skip_special_tokens: bool = True) -> LanguageModel:
        """Return the model in the form that `Completion` takes."""
        network: Any = self.module.network
        shown = self.shown if skip_special_tokens else {}
        return LanguageModel(
            codec=TokenCodec(self.tokenizer, self.end or 0, skip_special_tokens, shown),
            open_session=partial(CachedSession, network),
            context=self.context,
            vocabulary=network.config.get_text_config().vocab_size,
            stops=frozenset(self.stops if self.end is None else (self.end, *self.stops)),
            render=renderer_of(self.turns or self.chat),
            processors=self.processors,
            sampling=self.sampling,
        )


def open_folder(
    folder: Path, *, merge: bool = True, target: Target | None = None, bits: int = 32
) -> TokenTextModel:
    """Load a directory written by `murmura export`, `save_pretrained` or `peft`. Raises DataError.

    Args:
      merge: False leaves the model with empty adapters of the same shape, for the caller to fill.
      target: See `load_whole`, which also raises DeviceError. None gives an ordinary float32 model
        on the CPU.
      bits: The most that the weights of a model without adapters keep.
    """
    if is_library(folder):
        raise DataError(f"{folder} has several experts: name one, such as {folder / 'base'}")
    about = read_about(folder)
    step = about.get("step")
    try:
        turns = decode(TurnsSpec, about["turns"], "turns") if "turns" in about else None
        chat = decode(ChatFormat, about["chat"], "chat") if "chat" in about else None
    except SchemaError as error:
        raise DataError(f"{folder / ABOUT}: {error}") from error
    base = folder
    if (folder / ADAPTER_CONFIG).is_file():
        base, lora, adapters = load_adapters(folder)
        network = _load(base, target, base_bits_of(folder)).network
        module = CausalLm(
            adapted(network, lora, adapters) if merge else add_adapters(network, lora)
        )
    else:
        module = _load(base, target, bits)
    prepare_inference(module)
    model = writer_of(
        module.eval(), base, chat=chat or turns, adapters=None if base == folder else folder
    )
    return dataclasses.replace(
        model,
        run=str(about.get("run", "")),
        step=step if isinstance(step, int) else 0,
        stops=(*model.stops, *end_tokens(folder)),
    )


def base_bits_of(export: Path) -> int:
    """Return the bits to which an export's run has rounded its base model."""
    bits = read_about(export).get("base_bits")
    return int(bits) if bits in (4, 8, 16) else 32


def _load(folder: Path, target: Target | None, bits: int) -> CausalLm:
    if target is None:
        module = build_whole(folder, seed=0, frozen_bits=bits, place=widened).requires_grad_()
    else:
        module = load_whole(folder, target, bits=bits)
    if not has_weights(folder):
        files_in(folder, 2)  # refuses weights in other formats, which were not loaded
    return module


def writer_of(
    module: CausalLm,
    folder: Path,
    *,
    chat: ChatFormat | TurnsSpec | None = None,
    adapters: Path | None = None,
    greedy: bool = False,
) -> TokenTextModel:
    """Wrap an already loaded model with its directory's tokenizer. Raises DataError."""
    tokenizer = load_tokenizer(folder, adapters)
    turns = chat if isinstance(chat, TurnsSpec) else None
    stops = (*end_tokens(folder), *answer_ends(tokenizer, chat))
    configured = adapters if adapters and (adapters / GENERATION_CONFIG).is_file() else folder
    return TokenTextModel(
        module,
        open_tokenizer(folder) if turns else tokenizer.backend_tokenizer,  # as in training
        context_of(module.network.config),
        end_of_text(folder),
        run="",
        step=0,
        turns=turns,
        chat=chat if isinstance(chat, ChatFormat) else None,
        stops=stops,
        processors=tuple(processors_of(folder)),
        sampling=sampling_of(configured, greedy=greedy),
        shown=shown_tokens(tokenizer, chat, stops),
        folder=folder,
        adapters=adapters,
    )

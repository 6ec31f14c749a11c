"""The interface of a model kind."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Protocol, TypeAlias, TypeVar

from murmura.protocols.run import ModelSpec, TurnsSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.run.data import DataSettings
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.models.classifier_sizes import ClassifierSizes, SampleShape
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.inputs.tokenizers.loading import Vocabulary

if TYPE_CHECKING:
    from tokenizers import Tokenizer
    from torch import Tensor, nn

    from murmura.swarm.inputs.inference.model import LanguageModel, Session
    from murmura.swarm.inputs.models.contract import StageModule

SpecT = TypeVar("SpecT", bound=ModelSpec)
Chat: TypeAlias = ChatFormat | TurnsSpec | None


class UnknownModelError(Exception):
    """The run names a kind of model that is not installed here."""


class Cache(Protocol):
    """One sequence at one stage. It does not refer to the stage, which the node may replace."""

    @property
    def nbytes(self) -> int: ...

    @property
    def can_rewind(self) -> bool: ...

    def rewind(self, count: int) -> None:
        """Remove the last tokens, which must have been fed since the previous call of this."""

    def feed(self, stage: Any, x: Tensor) -> Tensor: ...

    def feed_each(self, stage: Any, x: Tensor) -> Tensor:
        """Like `feed` at the last stage, with the logits after every token."""


class Writer(Protocol):
    """A model that continues text."""

    @property
    def tokenizer(self) -> Tokenizer | None:
        """None if its tokens are bytes."""

    def written(self, prompt: str, *, length: int, seed: int | None = None) -> Iterator[str]: ...


class ModelKind(Generic[SpecT]):
    """What a node does with a run's model. Methods block, and raise DataError for unusable files.

    A kind implements `build_stage` or `build_classifier`. The other defaults suit a model that has
    no files and reads bytes.
    """

    library_bytes: ClassVar[int] = 0
    """The memory that its libraries take, besides torch."""

    def __init__(self, spec: SpecT) -> None:
        self.spec = spec

    # --- checking ---

    def daemon_refusal(self, run_name: str) -> tuple[str, str] | None:
        """Return a message and a hint if a daemon can neither host nor train this model."""
        return None

    def packages(self, *, holds_weights: bool) -> dict[str, str]:
        """Return the optional packages that it needs, each with the extra that installs it."""
        return {}

    def check(self, data: DataSettings) -> Vocabulary | None:
        """Verify the model before it trains on this data. Return its tokens, or None for bytes."""
        return None

    def check_splits(self) -> None:
        """Refuse an architecture whose stages would not compute the same as the whole model."""

    def check_stages(self, data: DataSettings, stages: int, layers: tuple[int, ...]) -> None:
        """Refuse a pipeline in which some stage could not train on this data."""

    # --- describing, without torch ---

    def as_stored(self) -> SpecT:
        """Return the settings by which to forecast memory, given this machine's files."""
        return self.spec

    def classifier_sizes(self, shape: SampleShape) -> ClassifierSizes | None:
        """Return None unless this is a classifier whose sizes are known without building it."""
        return None

    def batch_bytes_min(self, batch: int) -> int:
        """Return a lower bound on a step's memory, for a model that has no forecast."""
        return 0

    def has_untrained_tensors(self) -> bool:
        """Tell whether even a fully trained model is exported with tensors from its source."""
        return False

    def provenance(self) -> dict[str, Any]:
        """Return what a model card says about the initial weights."""
        return {}

    # --- building ---

    def build_stage(self, cut: Cut, seed: int) -> StageModule:
        """Build some layers of a language model. Raises UnknownModelError."""
        raise UnknownModelError(f"a model of kind {self.spec.kind!r} cannot read text")

    def build_lean(self, seed: int) -> StageModule:
        """Build a whole mixture with 16-bit experts. Raises UnknownModelError."""
        raise UnknownModelError(f"a model of kind {self.spec.kind!r} has no 16-bit experts")

    def build_outline(self, cut: Cut) -> StageModule:
        """Build a stage only for the names and shapes of its parameters."""
        return self.build_stage(cut, 0)

    def build_classifier(self, shape: SampleShape, seed: int) -> nn.Module:
        """Raises UnknownModelError."""
        raise UnknownModelError(f"a model of kind {self.spec.kind!r} does not classify samples")

    def reinitialize(self, module: nn.Module, build: Callable[[], nn.Module]) -> None:
        """Reset the trained parameters in place to those that `build` gives."""
        initial = build()
        for name, parameter in module.named_parameters():
            if parameter.requires_grad:
                parameter.detach().copy_(initial.get_parameter(name))

    # --- generating ---

    def writer(self, module: nn.Module, chat: Chat) -> Writer:
        """Wrap a whole model that is loaded here."""
        from murmura.swarm.inputs.inference.text_model import TextModel

        return TextModel(module, self.spec.context, "", 0)

    def language_model(self, open_session: Callable[[], Session], chat: Chat) -> LanguageModel:
        """Describe a model whose stages are elsewhere."""
        from murmura.swarm.inputs.inference.byte_model import byte_model
        from murmura.swarm.inputs.inference.model import SlidingSession

        model = byte_model(partial(SlidingSession, open_session, self.spec.context + 1))
        return replace(model, has_logprobs=False)

    def session_context(self) -> int:
        """Return the most tokens that a stage caches for one sequence."""
        return self.spec.context

    def open_cache(self, stage: nn.Module) -> Cache:
        """Return an empty KV cache for a stage."""
        raise DataError(f"a model of kind {self.spec.kind!r} has no KV cache")

    def feed_together(
        self, stage: nn.Module, caches: Sequence[Cache], xs: Sequence[Tensor]
    ) -> Sequence[Tensor]:
        """Feed one token to each of several caches that are not empty, in one batch if possible."""
        return [cache.feed(stage, x) for cache, x in zip(caches, xs, strict=True)]

    def fill_untuned(self, stage: nn.Module, parameters: Mapping[str, Tensor]) -> None:
        """Set a copy of a stage's trained parameters to values that give the pretrained model."""
        raise DataError(f"a model of kind {self.spec.kind!r} is not pretrained")

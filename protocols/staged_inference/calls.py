"""The `generate` service. A client passes each token through one replica of every stage."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias, cast

from murmura.protocols.frames import TensorSpec
from murmura.protocols.schema import Natural, Range, SchemaError, Size
from murmura.protocols.wire.activations import flat_specs
from murmura.protocols.wire.untrusted import decode_untrusted

GENERATE_SERVICE: Final = "generate"
CHUNK_TOKENS: Final = 128
"""The most in one call. Bounds its activations, and the time that training waits for it."""
TOP_LOGITS: Final = 1024
"""The last stage returns only the largest logits: all would be 0.2 to 1 MB for each token."""
IDLE_S: Final = 60.0
"""An unused session expires after this time."""
DRAFTS_MAX: Final = 8

Coding: TypeAlias = Literal["exact", "bfloat16", "int8"]
"""Of activations. For a few tokens, the statistics of int4 would exceed the values in float32."""


@dataclass(frozen=True, slots=True)
class Weights:
    """One version of a model's parameters."""

    ADDED: ClassVar[tuple[str, ...]] = ("untuned",)

    term: Natural
    """Distinguishes the histories of a run that was rolled back."""
    step: Natural | None
    """None follows training, so that no stage needs a copy."""
    untuned: bool = False
    """Use the pretrained model instead."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HoldCall:
    """Open or renew a session, and keep its weights. Their step may lie ahead."""

    kind: Literal["hold"] = "hold"
    session: Natural
    stage: Natural
    weights: Weights


@dataclass(frozen=True, slots=True, kw_only=True)
class FeedCall:
    """Append tokens to a session's cache. `Shapes` describes the tensors of call and reply."""

    ADDED: ClassVar[tuple[str, ...]] = (
        "targets",
        "urgent",
        "sent_as",
        "reply_as",
        "revision",
        "drafts",
    )

    kind: Literal["feed"] = "feed"
    session: Natural
    stage: Natural
    weights: Weights
    position: Natural
    """Must be the length of the cache, or 0 to replace it. A repeated call cannot corrupt it."""
    count: Annotated[int, Range(1, CHUNK_TOKENS)]
    targets: Annotated[tuple[Natural, ...], Size(0, CHUNK_TOKENS)] = ()
    """The token after each one. With them, the last stage replies with their losses."""
    urgent: bool = False
    """A person is waiting; see `Priority`."""
    sent_as: Coding = "exact"
    reply_as: Coding = "exact"
    revision: Natural = 0
    """From 1 in a session with drafts. The next revision's `position` may be within this call."""
    drafts: Annotated[int, Range(0, DRAFTS_MAX)] = 0
    """The last stage also returns the logits before each of this many final tokens."""

    def __post_init__(self) -> None:
        if self.drafts >= self.count:
            raise SchemaError("drafts", "must be fewer than the tokens")
        if len(self.targets) not in (0, self.count):
            raise SchemaError("targets", "must have one entry for each token")


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseCall:
    kind: Literal["release"] = "release"
    session: Natural


Call: TypeAlias = HoldCall | FeedCall | ReleaseCall


def call_untrusted(data: Any) -> Call:
    """Check and build a call. Raises RemoteProtocolError only."""
    return cast("Call", decode_untrusted(cast("Any", Call), data, "generation call"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Shapes:
    """The tensors that a model's stages exchange."""

    stages: int
    vocabulary: int
    width: int
    dtype: str
    coding: Coding = "exact"
    """For interactive answers."""

    def inputs(self, stage: int, count: int, coding: Coding = "exact") -> tuple[TensorSpec, ...]:
        """Tokens for the first stage, activations for the others."""
        if stage == 0:
            return (TensorSpec("int32", (1, count)),)
        if coding != "exact":
            return flat_specs(coding, count * self.width)
        return (TensorSpec(self.dtype, (1, count, self.width)),)

    def outputs(
        self,
        stage: int,
        count: int,
        *,
        scored: bool = False,
        coding: Coding = "exact",
        drafts: int = 0,
    ) -> tuple[TensorSpec, ...]:
        """Activations, or from the last stage the likeliest next tokens and their logits, or losses."""
        if stage + 1 < self.stages:
            return self.inputs(stage + 1, count, coding)
        if scored:
            return (TensorSpec("float32", (count,)),)
        top = (1 + drafts) * min(TOP_LOGITS, self.vocabulary)
        return TensorSpec("int32", (top,)), TensorSpec("float32", (top,))

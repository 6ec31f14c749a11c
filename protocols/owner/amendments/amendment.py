"""What an owner can change. Nothing else can be expressed, such as a path, a model or a node's limits."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Final, Protocol, Self, runtime_checkable

from murmura.protocols.ids import PeerID
from murmura.protocols.member.allowlist import ALLOWED_MAX
from murmura.protocols.run import ExamplesSpec, RunSpec, StartSpec
from murmura.protocols.schema import Natural, Range, SchemaError, Size

Digest = Annotated[bytes, Size(32, 32)]
Peers = Annotated[tuple[PeerID, ...], Size(0, ALLOWED_MAX)]
_SHA256: Final = re.compile("[0-9a-f]{64}")
STATED_CONTEXT: Final = "context up to"
"""In the summary of an amendment whose author has limited the context."""
CONTINUE: Final = "continue: "
"""Starts the signed summary of an amendment that keeps the members' state.

A key of its own would make earlier releases refuse the whole chain.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """Access control: the peers that may take part."""

    allowlist: Peers | None = None
    """None leaves it to the run file."""
    banned: Peers = ()

    def refuses(self, peer: PeerID) -> bool:
        return peer in self.banned or (self.allowlist is not None and peer not in self.allowlist)


@dataclass(frozen=True, slots=True, kw_only=True)
class Recut:
    """A new division of the model into stages."""

    layers: Annotated[tuple[Annotated[int, Range(1, 1024)], ...], Size(1, 1024)]
    hosts: Annotated[tuple[Peers, ...], Size(1, 1024)]
    """The members for which each stage is sized."""

    def __post_init__(self) -> None:
        if len(self.hosts) != len(self.layers):
            raise SchemaError("hosts", "must have an entry for each stage")


@runtime_checkable
class HasStages(Protocol):
    """A mode's table that a `Recut` can change."""

    @property
    def auto_recut(self) -> bool: ...

    def with_layers(self, layers: tuple[int, ...], *, is_fixed: bool) -> Self: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Phase:
    """The settings from one amendment on. They are complete, so a member can skip earlier phases."""

    ADDED: ClassVar[tuple[str, ...]] = ("cut", "fixes_cut")

    steps: Annotated[int, Range(1, 1 << 62)]
    lr: Annotated[float, Range(1e-12, 1e12)]
    data: ExamplesSpec | None = None
    context: Annotated[int, Range(8, 1 << 20)] | None = None
    """With None, these two are the run file's."""
    step: Annotated[int, Range(0, 1 << 30)] | None = None
    """Where a node starts unless it keeps its state. None in modes whose peers count their own steps."""
    weights: Annotated[str, Size(0, 64)] = ""
    """SHA-256 of the parameters at that step. Empty at step 0."""
    weights_bytes: Natural = 0
    cut: Recut | None = None
    """With None, the stages are the run file's."""
    fixes_cut: bool = False
    """The owner has chosen the number of stages, in a run that would otherwise recut itself."""

    def __post_init__(self) -> None:
        if (self.step or self.weights) and not (self.step and _SHA256.fullmatch(self.weights)):
            raise SchemaError("weights", "must be the hash of the parameters at a step above 0")
        if self.data is not None and (self.data.pattern or not _SHA256.fullmatch(self.data.sha256)):
            raise SchemaError("data", "must be named by its hash alone")

    def applied_to(self, run: RunSpec) -> RunSpec:
        """Return the original run with these settings. Raises SchemaError."""
        if run.data.is_scripted:
            raise SchemaError("training", "a script sets its own length, learning rate and data")
        if run.shares_steps != (self.step is not None):
            raise SchemaError("step", f"does not suit the mode {run.mode}")
        if self.data is not None and not run.data.is_replaceable:
            raise SchemaError("data", f"cannot replace data of the kind {run.data.kind!r}")
        if self.cut is not None and not isinstance(run.table, HasStages):
            raise SchemaError("cut", f"does not suit the mode {run.mode}")
        model = run.model
        start = run.start if self.step is None else None
        if self.context is not None:
            model = model.with_context(self.context)
        if self.step:
            start = StartSpec(run=str(run.run_id), step=self.step, sha256=self.weights)
        table = run.table
        if self.cut is not None:
            table = table.with_layers(self.cut.layers, is_fixed=self.fixes_cut)
        lr_min = run.optimizer.lr_min * (self.lr / run.optimizer.lr)
        return replace(
            run,
            training=replace(run.training, steps=self.steps, tokens=0, passes=0.0),
            optimizer=replace(run.optimizer, lr=self.lr, lr_min=lr_min),
            data=self.data or run.data,
            model=model,
            start=start,
            table=table,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Amendment:
    previous: Digest
    """Hash of the previous amendment, or the run ID. It prevents replays, in this run and in others."""
    owner: PeerID
    """The key that signs the next amendment."""
    author: PeerID
    """The node that created it. That node starts the phase, unless another member already has."""
    access: Access = field(default_factory=Access)
    phase: Phase | None = None
    """None if training continues as it is."""
    summary: Annotated[str, Size(0, 400)] = ""

    @property
    def restarts(self) -> bool:
        """Whether all members discard their state, and start from the step that the phase names."""
        has_step = self.phase is not None and self.phase.step is not None
        return has_step and not self.summary.startswith(CONTINUE)

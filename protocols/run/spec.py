"""The whole run: constraints between its tables, its canonical bytes and its hash."""

from __future__ import annotations

import dataclasses
import hashlib
import math
from dataclasses import dataclass, field
from functools import cached_property
from typing import Annotated, Any, ClassVar, Final, Protocol, TypeVar, runtime_checkable

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.run.data import (
    DataSpec,
)
from murmura.protocols.run.model import ByteTransformerSpec, ModelSpec
from murmura.protocols.run.objective import Objective, objective_of
from murmura.protocols.run.optimizer import AdamWSpec, OptimizerSpec
from murmura.protocols.run.security import SecuritySpec
from murmura.protocols.run.start import StartSpec
from murmura.protocols.run.tables import TABLES
from murmura.protocols.run.training import DeadlineSpec, TrainingSpec
from murmura.protocols.run.traits import Feature, ModeTraits, modes_with, traits_of
from murmura.protocols.schema import (
    Natural,
    SchemaError,
    Size,
    decode,
    encode_for_peers,
    key_text,
    unknown_key,
)

RUN_BYTES_MAX: Final = 64 * 1024
"""Peers refuse a larger canonical form. A normal one is about a page of settings."""
DEFAULT_MODE: Final = "pipeline"

TableT = TypeVar("TableT")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Common:
    """Keys common to all modes. Unknown keys are errors, so that a typo cannot go unnoticed."""

    name: Annotated[str, Size(1, 64)]
    """The run's display name."""
    mode: Annotated[str, Size(1, 32)] = DEFAULT_MODE
    """`collective`, `pipeline`, `gossip`, `moe` or `routed`, configured in the table of that name."""
    seed: Natural = 0
    """Determines the initial weights and the samples in each batch."""
    data: DataSpec
    """The training data. Its default kind is `text`."""
    model: ModelSpec = field(default_factory=ByteTransformerSpec)
    optimizer: OptimizerSpec = field(default_factory=AdamWSpec)
    training: TrainingSpec = field(default_factory=TrainingSpec)
    deadlines: DeadlineSpec = field(default_factory=DeadlineSpec)
    start: StartSpec | None = None
    """Affects the run ID only if present."""
    security: SecuritySpec = field(default_factory=SecuritySpec)


@runtime_checkable
class ChecksRun(Protocol):
    """A table with rules that concern other tables."""

    def check_run(self, run: RunSpec) -> None:
        """Raise SchemaError, with a path into the run file, if the run cannot be trained this way."""
        ...


@runtime_checkable
class RefinesTraits(Protocol):
    """A table whose values change what its mode can do."""

    def refine_traits(self, declared: ModeTraits) -> ModeTraits: ...


@dataclass(frozen=True, slots=True)
class Origin:
    """The point from which all states of a run descend. Number 0 is the run's own start."""

    number: int
    digest: bytes
    step: int


@dataclass(frozen=True, slots=True)
class Revision:
    """The amendment from which a run has its settings; see `protocols.owner.amendments`."""

    number: int
    digest: bytes
    run_id: RunID
    origin: Origin
    """The last amendment, this one or an earlier one, that discarded the members' state."""
    hosts: tuple[tuple[PeerID, ...], ...] = ()
    """After a recut, the members for which each stage is sized."""
    original_steps: int = 0
    """The run's length before any amendment."""


@dataclass(frozen=True, kw_only=True)
class RunSpec(_Common):
    """A validated run file: everything that the peers of a run must agree on."""

    LOCAL: ClassVar[tuple[str, ...]] = ("amendment",)

    amendment: Revision | None = None
    table: Any = field(default_factory=lambda: TABLES[DEFAULT_MODE]())
    """The mode's settings. A run file has them in the table named after the mode."""

    def __post_init__(self) -> None:
        shape = TABLES.get(self.mode)
        if shape is None:
            raise _unknown_mode(self.mode)
        if type(self.table) is not shape:
            raise SchemaError(self.mode, f"must be a {shape.__name__}")
        if self.data.chat_format is not None and not self.model.has_tokenizer:
            raise SchemaError("model.kind", "must be 'huggingface' to learn from conversations")
        self._check_features()
        if self.data.is_streamed:
            self._check_shards()
        if self.teaches_facts and not self.has_examples:
            raise SchemaError(
                "training.teach", "facts need a Hugging Face model and data from `murmura new`"
            )
        if self.training.rehearsal and not self.has_examples:
            raise SchemaError(
                "training.rehearsal", "needs a Hugging Face model and data from `murmura new`"
            )
        if self.model.nf4_parameters and self.model.lora is None:
            raise SchemaError("model.lora", "is required: NF4 weights cannot be trained")
        self._check_preferences()
        if isinstance(self.table, ChecksRun):
            self.table.check_run(self)
        if self.has_lean_experts:
            self._check_lean_experts()
        if self.start is not None:
            self._check_start(self.start)

    def _check_features(self) -> None:
        """Refuse the first feature that the run uses and its mode lacks."""
        used = self._used_features()
        traits = self.traits
        for feature, key in used.items():
            if refusal := traits.refusal(self.mode, feature):
                others = " or ".join(mode for mode in modes_with(*used) if mode != self.mode)
                raise SchemaError(key, f"{refusal}; mode {others} can" if others else refusal)

    def _used_features(self) -> dict[Feature, str]:
        """Return the features that the run needs from its mode, each with its key."""
        features = (
            (Feature.OWN_DATA, "mode", self.has_own_data),
            (Feature.SHARDS, "data.kind", self.data.is_streamed),
            (Feature.IMAGES, "model.kind", self.data.is_labelled),
            (Feature.HUGGING_FACE, "model.kind", self.model.has_tokenizer),
            (Feature.FULL_TRAINING, "model.lora", self.model.lora is None),
            (Feature.SHARED_DATA, "data.kind", not self.has_own_data),
            (Feature.OTHER_OPTIMIZERS, "optimizer.kind", not isinstance(self.optimizer, AdamWSpec)),
            (Feature.PREFERENCES, "training.teach", self.teaches_preferences),
            (Feature.ADAPTERS, "model.adapters", self.model.adapters is not None),
            (Feature.START, "start", self.start is not None),
            (Feature.VERIFICATION, "security.verify", self.security.verify),
        )
        return {feature: key for feature, key, is_used in features if is_used}

    def _check_shards(self) -> None:
        if not self.model.has_tokenizer:
            raise SchemaError("model.kind", "must be 'huggingface' to learn from shards")
        if self.teaches_facts:
            raise SchemaError("training.teach", "facts cannot be taught from shards")

    def _check_preferences(self) -> None:
        files = self.data.row_files
        has_pairs = bool(files and files.columns and files.columns.rejected)
        if not self.teaches_preferences:
            if has_pairs:
                raise SchemaError("data.columns.rejected", 'needs training.teach = "preferences"')
        elif not (self.has_conversations and (has_pairs or self.has_own_data)):
            raise SchemaError(
                "training.teach", "needs the [data] of `murmura new PATH --teach preferences`"
            )
        elif self.model.lora is None:
            raise SchemaError("training.teach", "preferences need [model.lora]")
        elif self.training.rehearsal:
            raise SchemaError("training.rehearsal", "cannot be combined with preferences")

    def _check_lean_experts(self) -> None:
        key = "optimizer.expert_bits"
        if not self.traits.takes_lean_experts:
            others = " or ".join(mode for mode in TABLES if traits_of(mode).takes_lean_experts)
            raise SchemaError(
                key, f"a run of mode {self.mode} cannot have 16-bit experts; mode {others} can"
            )
        if self.model.mixture is None:
            raise SchemaError(key, "needs a Hugging Face model with [model.mixture]")
        if self.model.lora is not None:
            raise SchemaError(key, "applies to trained experts; model.base_bits is for frozen ones")

    def _check_start(self, start: StartSpec) -> None:
        if start.step >= self.training.steps:
            raise SchemaError(
                "training.steps",
                f"must be above start.step ({start.step}): the length, in steps, tokens or passes, includes the earlier run",
            )

    @property
    def has_own_data(self) -> bool:
        return self.data.is_private

    @property
    def has_lean_experts(self) -> bool:
        """Whether the weights and the momentum of a mixture's experts are in 16 bits."""
        return self.optimizer.has_lean_experts

    @property
    def has_examples(self) -> bool:
        """Whether rows of a batch are examples of any length, rather than windows of one token stream."""
        return self.data.is_ordered and self.model.has_tokenizer

    @property
    def has_conversations(self) -> bool:
        """Whether some of its examples may be conversations."""
        return self.data.chat is not None

    @property
    def objective(self) -> Objective:
        return objective_of(self.training)

    @property
    def teaches_facts(self) -> bool:
        return self.training.teach == "facts"

    @property
    def is_greedy(self) -> bool:
        """Whether its result gives the likeliest answer by default, instead of sampling one."""
        has_right_answers = self.training.greedy or self.teaches_facts or self.data.has_labels
        return self.has_conversations and has_right_answers

    @property
    def teaches_preferences(self) -> bool:
        return self.training.teach == "preferences"

    @property
    def example_tokens_max(self) -> int:
        """The most tokens of an example, including the words that vary its question."""
        rehearsal = self.training.rehearsal
        return self.model.context + (rehearsal.varied_tokens if rehearsal else 0)

    @property
    def sample_tokens_max(self) -> int:
        """The most tokens that are trained for one sample, including a rejected or rehearsed conversation."""
        return self.objective.sample_tokens_max(self.model.context)

    @property
    def validates(self) -> bool:
        """Whether the validation loss is measured during training."""
        return bool(self.training.evaluate_every) and not self.teaches_facts

    @property
    def evaluates_result(self) -> bool:
        """Whether the final model is evaluated. A dataset of examples may have no validation data."""
        return bool(self.training.evaluate_every) or self.data.always_holds_out

    @property
    def first_step(self) -> int:
        """The step of the `[start]` checkpoint, or 0 without one."""
        return self.start.step if self.start is not None else 0

    @property
    def origin(self) -> Origin:
        """A member's state is valid in all phases that have the same origin."""
        if self.amendment is not None:
            return self.amendment.origin
        return Origin(0, bytes(self.run_id), self.first_step)

    @property
    def continues(self) -> bool:
        """Whether members have brought their state from an earlier phase into this one."""
        return self.amendment is not None and self.amendment.number != self.origin.number

    @property
    def recut_hosts(self) -> tuple[tuple[PeerID, ...], ...]:
        """See `Revision.hosts`. They replace the nodes' own choices of a stage."""
        return self.amendment.hosts if self.amendment is not None else ()

    def settings(self, shape: type[TableT]) -> TableT:
        """Return the mode's table. Raises TypeError if the run has another mode."""
        if not isinstance(self.table, shape):
            raise TypeError(f"a run of mode {self.mode} has no {shape.__name__}")
        return self.table

    @cached_property
    def run_id(self) -> RunID:
        """The hash of the original run. Amendments do not change it."""
        if self.amendment is not None:
            return self.amendment.run_id
        return RunID(hashlib.sha256(self.canonical_bytes()).digest())

    @cached_property
    def traits(self) -> ModeTraits:
        """What the mode can do with this run's settings."""
        declared = traits_of(self.mode)
        if isinstance(self.table, RefinesTraits):
            return self.table.refine_traits(declared)
        return declared

    @property
    def is_zeroth_order(self) -> bool:
        """Whether peers train without gradients and optimizer state."""
        return not self.traits.needs_gradients

    @property
    def shares_steps(self) -> bool:
        """Whether all peers train one model, so that they count the same steps."""
        return self.traits.shares_steps

    @property
    def phase_id(self) -> RunID:
        """Replaces the run id in training traffic, so that peers in different phases never mix."""
        if self.amendment is not None and self.shares_steps:
            return RunID(self.amendment.digest)
        return self.run_id

    def canonical_bytes(self) -> bytes:
        """Return the msgpack encoding that is hashed and sent to peers.

        It omits the tables of other modes, so adding a mode changes no run ID.
        """
        plain = encode_for_peers(self)
        plain[self.mode] = plain.pop("table")
        if self.start is None:
            del plain["start"]
        if self.security == SecuritySpec():
            del plain["security"]
        return bytes(msgpack.packb(plain))


def common_fields() -> tuple[str, ...]:
    """Name the keys that a run of any mode may have at the top level."""
    return tuple(item.name for item in dataclasses.fields(_Common))


def run_from_plain(data: Any) -> RunSpec:
    """Build a run from decoded TOML or msgpack. Raises SchemaError."""
    if not isinstance(data, dict):
        raise SchemaError("", "must be a table")
    mode = data.get("mode", DEFAULT_MODE)
    shape = TABLES.get(mode) if isinstance(mode, str) else None
    if shape is None:
        raise _unknown_mode(mode)
    for other in TABLES:
        if other != mode and other in data:
            raise SchemaError(other, f"this run's mode is {mode}: leave this table out")
    for key in data:
        if key not in common_fields() and key != mode:
            raise unknown_key(key, (*common_fields(), mode))
    common = decode(_Common, {key: value for key, value in data.items() if key != mode})
    table: Any = decode(shape, data.get(mode, {}), mode)
    values = {name: getattr(common, name) for name in common_fields()}
    if common.training.tokens or common.training.passes:
        values["training"] = _with_steps(common, data["training"].get("steps"))
    return RunSpec(**values, table=table)


def _with_steps(run: _Common, stated: int | None) -> TrainingSpec:
    """Convert a length in tokens or passes to steps. The canonical form states both."""
    training = run.training
    data = run.data
    key = "training.tokens" if training.tokens else "training.passes"
    if data.is_private:
        raise SchemaError(key, "members' own data differs in size: give the length as steps")
    pass_sequences, pass_tokens = data.pass_size(run.model.context)
    if not (pass_sequences and pass_tokens):
        raise SchemaError(key, "needs the [data] table that `murmura new` writes")
    sequences = training.passes * pass_sequences or training.tokens * pass_sequences / pass_tokens
    steps = max(1, min(1 << 62, math.ceil(sequences / training.batch)))
    if (training.tokens and training.passes) or stated not in (None, steps):
        raise SchemaError(key, "give the length once: as steps, tokens or passes")
    return dataclasses.replace(training, steps=steps)


def _unknown_mode(mode: Any) -> SchemaError:
    return SchemaError("mode", f"must be one of {', '.join(TABLES)}, not {key_text(mode)}")


class UnknownRunError(RemoteProtocolError):
    """The run matches the requested hash but needs an unsupported feature, so retrying cannot help."""


def run_from_canonical_bytes_untrusted(raw: bytes, expected: RunID) -> RunSpec:
    """Decode a peer's run. Raises RemoteProtocolError if it is not the one requested, or UnknownRunError."""
    if len(raw) > RUN_BYTES_MAX or hashlib.sha256(raw).digest() != expected:
        raise RemoteProtocolError(
            "these bytes are not the run that was asked for: their hash differs"
        )
    try:
        plain = unpack_untrusted(raw)
        run = run_from_plain(plain)
    except SchemaError as error:
        raise UnknownRunError(f"this version cannot join the run: {error}") from error
    tables = (run.data, run.model)
    if any(getattr(table, key) for table in tables for key in table.LOCAL):
        raise RemoteProtocolError("a run from a peer must not name a local path")
    return dataclasses.replace(run, table=_with_integers(run.table, plain.get(run.mode)))


def _with_integers(decoded: Any, plain: Any) -> Any:
    """Undo the conversion to floats: a script may have written `outer_rate=1`, which its ID hashes."""
    if dataclasses.is_dataclass(type(decoded)) and isinstance(plain, dict):
        values = {key: _with_integers(getattr(decoded, key), item) for key, item in plain.items()}
        return dataclasses.replace(decoded, **values)
    return plain if isinstance(decoded, float) else decoded

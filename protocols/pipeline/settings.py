"""The run file's `[pipeline]` table: how a step is split into stages and microbatches (SWARM, arXiv:2301.11913)."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Literal, Self, TypeAlias, cast

from murmura.protocols.pipeline.view import MICROBATCHES_MAX
from murmura.protocols.run.data import SharedTextSpec
from murmura.protocols.run.model import LayeredModelSpec
from murmura.protocols.run.objective import Objective
from murmura.protocols.run.optimizer import AdamWSpec
from murmura.protocols.run.spec import RunSpec
from murmura.protocols.run.training import RehearsalSpec
from murmura.protocols.run.traits import Feature, ModeTraits
from murmura.protocols.schema import Range, SchemaError, Size

Activations: TypeAlias = Literal["exact", "bfloat16", "int8", "int4"]


@dataclass(frozen=True, slots=True, kw_only=True)
class PipelineSpec:
    """Pipeline parallelism over replicated stages (SWARM, arXiv:2301.11913)."""

    TRAITS: ClassVar[ModeTraits] = ModeTraits(
        lacks={
            Feature.OTHER_OPTIMIZERS: "its stages implement only AdamW",
            Feature.OWN_DATA: "it sends tokens and activations to other members",
            Feature.IMAGES: "only language models can be split into stages",
            Feature.VERIFICATION: "replicas check each other, but keep no signed proof",
        },
    )
    ADDED: ClassVar[tuple[str, ...]] = (
        "activations",
        "direct",
        "rebalance_s",
        "layers",
        "weights_sha256",
        "copies",
        "speeds",
        "upload_mbit_s",
        "audits",
        "packed",
        "spares",
        "auto_recut",
    )

    stages: Annotated[int, Range(1, 1024)] = 3
    """Number of stages, each a contiguous group of layers."""
    microbatches: Annotated[int, Range(1, 65536)] = 16
    """Microbatches per optimizer step (gradient accumulation), across all trainers. Must divide `training.batch`."""
    replicas_to_start: Annotated[int, Range(1, 1024)] = 1
    """Replicas per stage required before the first step. After that, one is enough."""
    activations: Activations = "exact"
    """Quantization of activations and their gradients on the wire: none, or about 16, 8 or 4 bits per value."""
    direct: bool = False
    """Stages exchange activations and gradients directly, so that they bypass the trainer's link. With three stages, a
    microbatch takes four transfers instead of nine."""
    rebalance_s: Annotated[float, Range(0.0, 86400.0)] = 0.0
    """Members move from fast stages to the bottleneck. This is the minimum interval between changes to a stage; 0 disables rebalancing."""
    layers: Annotated[tuple[Annotated[int, Range(1, 1024)], ...], Size(0, 1024)] = ()
    """Layers in each stage; empty balances the computation. If set, nodes tell the leader which stages fit their memory."""
    weights_sha256: Annotated[str, Size(0, 64)] = ""
    """Hash of the weight files' chunk hashes. If set, a node downloads and verifies only its own stage."""
    speeds: Annotated[tuple[Annotated[float, Range(1e-3, 1e6)], ...], Size(0, 1024)] = ()
    """Relative speeds of the machines for which `layers` was chosen. If set, nodes are matched to stages by a short benchmark."""
    copies: Literal["adapters", "always", "never"] = "adapters"
    """When members keep copies of all stages, so that the run survives the loss of a stage's only host. By default,
    they do if the run trains LoRA adapters. Copies take at most a tenth of a node's upload bandwidth."""
    upload_mbit_s: Annotated[float, Range(0.0, 1e9)] = 0.0
    """The slowest member's upload speed, which sets the pace of copies. With 0, each node estimates its own, which errs low on a busy link."""
    audits: bool = False
    """Members recompute some microbatches of one another's stages, and undo the work of a faulty host. It needs copies."""
    packed: bool = False
    """The samples of a microbatch are joined, without padding and with their common beginning once. Not with rehearsal."""
    spares: bool = False
    """A node that no stage needs is a spare: it keeps copies, and replaces a lost or slower host. It becomes a replica
    if the run then ends sooner, if it has `--stage`, or up to `replicas_to_start`. Otherwise every node hosts a stage."""
    auto_recut: bool = False
    """The owner's node changes the stages by itself, if that ends the run sooner or a lost host has no replacement.
    It needs `spares`, adapters and the owner key. `murmura amend --recut --stages N` turns it off."""

    def link_bytes_per_s(self, limit: float | None) -> float | None:
        """Return a node's upload speed, if the run or the node's own limit states it."""
        return min(filter(None, (limit, self.upload_mbit_s * 1e6 / 8)), default=None)

    @property
    def hosts_wanted(self) -> int:
        """The hosts of each stage beyond which members are spares; 0 without spares.

        A single stage has no copies, so only replicas protect it.
        """
        return self.replicas_to_start if self.spares and self.stages > 1 else 0

    def with_layers(self, layers: tuple[int, ...], *, is_fixed: bool = False) -> Self:
        """Return the table after a recut."""
        auto_recut = self.auto_recut and not is_fixed
        return replace(self, stages=len(layers), layers=layers, speeds=(), auto_recut=auto_recut)

    def check_run(self, run: RunSpec) -> None:
        """Reject a model that cannot be split this way, and batches that do not divide into microbatches."""
        model = run.model.layered
        if model is None:
            raise SchemaError(
                "model.kind", f"a pipeline cannot split {run.model.kind!r} into stages"
            )
        if model.tied:
            raise SchemaError(
                "model.tied",
                "must be false in a pipeline: `murmura new --stages N` writes the right table",
            )
        link = model.link
        if link is not None and link.stages != self.stages:
            raise SchemaError("model.link.stages", f"must be pipeline.stages ({self.stages})")
        if not run.data.is_common_text:
            raise SchemaError("data.kind", f"a pipeline trains on text, not on {run.data.kind!r}")
        if self.stages > model.layers:
            raise SchemaError(
                "pipeline.stages",
                f"must be at most model.layers ({model.layers}): each stage has at least one layer",
            )
        if self.layers and (len(self.layers), sum(self.layers)) != (self.stages, model.layers):
            raise SchemaError(
                "pipeline.layers",
                f"must have pipeline.stages ({self.stages}) entries that add up to model.layers ({model.layers})",
            )
        if len(self.speeds) not in (0, self.stages):
            raise SchemaError(
                "pipeline.speeds", f"must have pipeline.stages ({self.stages}) entries"
            )
        if self.layers and link is not None:
            raise SchemaError("pipeline.layers", "cannot be combined with model.link")
        if self.weights_sha256 and not (
            model.directory and re.fullmatch("[0-9a-f]{64}", self.weights_sha256)
        ):
            raise SchemaError(
                "pipeline.weights_sha256", "must be 64 hex digits, and needs a Hugging Face model"
            )
        self._check_microbatches(run)

    def _check_microbatches(self, run: RunSpec) -> None:
        if self.packed and not (run.has_examples and run.objective.can_pack):
            raise SchemaError(
                "pipeline.packed", "needs a Hugging Face model on examples, without rehearsal"
            )
        sequences, rest = divmod(run.training.batch, self.microbatches)
        if rest or sequences > 4096:
            raise SchemaError(
                "training.batch",
                f"must be a multiple of pipeline.microbatches ({self.microbatches}), up to 4096 times",
            )
        evaluated = -(-run.training.evaluation_samples // sequences)
        if run.training.evaluate_every and evaluated > MICROBATCHES_MAX:
            raise SchemaError(
                "training.evaluation_samples", f"must fit in {MICROBATCHES_MAX:,} microbatches"
            )
        if run.training.evaluation_samples % sequences and not self.packed:
            raise SchemaError(
                "training.evaluation_samples",
                f"must be a multiple of the {sequences} sequences that a microbatch has",
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class Pipeline:
    """The sizes of a pipeline run, derived from `[pipeline]` and `[training]`."""

    stages: int
    microbatches: int
    sequences: int
    """The rows of a microbatch's tensors."""
    steps: int
    replicas_to_start: int
    activations: Activations
    direct: bool
    rebalance_s: float
    evaluate_every: int
    evaluation_microbatches: int
    model: LayeredModelSpec
    data: SharedTextSpec
    optimizer: AdamWSpec
    layers: tuple[int, ...] = ()
    speeds: tuple[float, ...] = ()
    copies: bool = False
    rehearsal: RehearsalSpec | None = None
    audits: bool = False
    objective: Objective = field(default_factory=Objective)
    packed_samples: int = 0
    """The samples in a microbatch's only row; 0 if each has its own."""

    @property
    def samples(self) -> int:
        """Per microbatch."""
        return self.packed_samples or self.sequences

    @property
    def packed_lengths(self) -> range:
        """Those that a packed row may have. Each conversation has a separator."""
        parts = self.packed_samples * self.objective.staged_parts
        return range(2 * parts, (self.model.context + 1) * parts + 1, self.objective.forward_passes)

    @property
    def length_max(self) -> int:
        """The most positions in a row of a microbatch."""
        if self.packed_samples:
            return self.packed_lengths[-1]
        return self.objective.staged_tokens_max(self.model.context)


def pipeline_of(run: RunSpec) -> Pipeline:
    """Derive the sizes of a pipeline run. Raises TypeError for a run of another mode."""
    table = run.settings(PipelineSpec)
    training = run.training
    model = run.model.layered
    optimizer = run.optimizer
    assert model is not None
    assert isinstance(optimizer, AdamWSpec)
    samples = training.batch // table.microbatches
    copies = table.copies == "always" or (table.copies == "adapters" and model.lora is not None)
    return Pipeline(
        stages=table.stages,
        microbatches=table.microbatches,
        sequences=1 if table.packed else samples,
        packed_samples=samples if table.packed else 0,
        steps=training.steps,
        replicas_to_start=1 if run.amendment else table.replicas_to_start,
        activations=table.activations,
        direct=table.direct,
        rebalance_s=table.rebalance_s,
        evaluate_every=training.evaluate_every if run.validates else 0,
        evaluation_microbatches=-(-training.evaluation_samples // samples),
        model=model,
        data=cast("SharedTextSpec", run.data),
        optimizer=optimizer,
        layers=table.layers,
        copies=copies and table.stages > 1,
        audits=table.audits and copies and table.stages > 1,
        speeds=table.speeds,
        rehearsal=training.rehearsal,
        objective=run.objective,
    )

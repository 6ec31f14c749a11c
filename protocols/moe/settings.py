"""How a `moe` run trains: the run file's `[moe]` table, and what the Python API takes."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Final, Literal, TypeAlias

from murmura.protocols.gossip.settings import GossipSpec, PushCodec
from murmura.protocols.moe.messages import STATED_MAX
from murmura.protocols.moe.uid import DIMENSIONS_MAX, ExpertUID, Grid
from murmura.protocols.run import ByteTransformerSpec, HuggingFaceSpec, RunSpec, ScriptExpertsSpec
from murmura.protocols.run.model import Transformer
from murmura.protocols.run.traits import Feature, ModeTraits
from murmura.protocols.schema import Fraction, Natural, Range, SchemaError, Size

COSINE_WIDTH: Final = 16
"""Dimension of the cosine scoring space. It is small, as in X-MoE, so that inputs stay spread."""
EXPERTS_MAX: Final = 4096
"""Across all layers of a run, because every hosting node watches all experts."""
_MODEL_EXPERTS_MAX: Final = 16384
"""Likewise for a Hugging Face model, which has one DHT key per layer. Qwen3-235B has 12,032."""
_LAYER_PREFIX: Final = "ffn"
COMPETE_SHARE: Final = 0.05
COMPETE_CHALLENGERS: Final = 6

Router: TypeAlias = Literal["top-k", "x-moe", "compete"]
Scores: TypeAlias = Literal["product", "cosine"]


@dataclass(frozen=True, slots=True, kw_only=True)
class MoeSpec:
    """Feed-forward experts distributed over the nodes (Learning@home, arXiv:2002.04013)."""

    TRAITS: ClassVar[ModeTraits] = ModeTraits(
        lacks={
            Feature.OWN_DATA: "it sends activations to other members",
            Feature.IMAGES: "only language models have remote experts",
            Feature.PREFERENCES: "hosts train whole experts, and keep no reference model",
            Feature.ADAPTERS: "hosts train whole experts",
            Feature.VERIFICATION: "there is no common state from which to recompute an update",
            Feature.SAMPLES: "every generated token would wait for remote experts",
            Feature.BEST_MODEL: "hosts keep no earlier state of their experts",
            Feature.REWIND: "its peers count their own steps",
            Feature.RECOVERY: "hosts keep no earlier state of their experts",
        },
    )
    ADDED: ClassVar[tuple[str, ...]] = (
        "trunk_codec",
        "router",
        "compete_share",
        "compete_challengers",
        "compete_weight",
        "recipe",
        "activations",
        "microbatches",
        "keep_activations",
        "spares",
    )

    grid: Annotated[tuple[Annotated[int, Range(1, EXPERTS_MAX)], ...], Size(1, DIMENSIONS_MAX)] = (
        4,
        4,
    )
    """Shape of each layer's expert grid. The gate scores coordinates: 128 for 64 x 64 experts."""
    k: Annotated[int, Range(1, 64)] = 2
    """Experts per token, or per sample."""
    k_min: Annotated[int, Range(1, 64)] = 1
    """A token with fewer responses is sent to other experts. If none remain, the step fails."""
    route: Literal["token", "sample"] = "token"
    """`sample` routes a whole sequence by its mean, as in the paper. That needs fewer calls, but
    the routing is not causal.
    """
    router: Router = "top-k"
    """How tokens are assigned to experts. `top-k` takes the gate's best scores. `x-moe` scores by
    cosine similarity in a low-dimensional space, with a learned temperature (arXiv:2204.09179).
    `compete` also trains the gate to predict which experts respond most strongly (CompeteSMoE,
    arXiv:2505.13380), at the cost of more traffic.
    """
    scores: Scores = "product"
    """The gate's scoring function for `top-k` and `compete`: a dot product or a cosine for each
    coordinate. `x-moe` ignores it.
    """
    compete_share: Annotated[float, Range(0.001, 1.0)] = COMPETE_SHARE
    """With `compete`, the fraction of each training batch for which experts compete."""
    compete_challengers: Annotated[int, Range(1, 256)] = COMPETE_CHALLENGERS
    """With `compete`, the random experts that compete with the gate's `k` choices. On average, a
    token is sent to at most `k + compete_share * compete_challengers` experts.
    """
    compete_weight: Annotated[float, Range(0.0, 10.0)] = 0.01
    """With `compete`, the weight of the distillation and diversity losses."""
    hidden: Annotated[int, Range(1, 1 << 20)] = 256
    """Hidden size of an expert."""
    noise: Annotated[float, Range(0.0, 10.0)] = 0.2
    """Standard deviation of the exploration noise added to gate scores during training."""
    balance: Annotated[float, Range(0.0, 10.0)] = 0.01
    """Weight of the load-balancing loss (arXiv:2101.03961)."""
    staleness_max: Annotated[int, Range(0, 1 << 20)] = 64
    """Reject a gradient if its expert has taken more steps than this since the forward pass."""
    expert_steps: Natural = 0
    """Steps over which an expert's learning rate decays to `lr_min`; 0 keeps it constant, or
    with a `recipe` follows the run's schedule.
    """
    expert_rate: Annotated[float, Range(1e-6, 1e3)] = 1.0
    """Learning rate multiplier for experts. Those of the byte model step once per batch of every
    trainer, and those of a Hugging Face model once per `training.batch` sequences.
    """
    experts_per_node: Annotated[int, Range(0, EXPERTS_MAX)] = 0
    """Maximum experts on a node. With 0, it hosts as many as its memory allows. For the byte
    model, they must also process their share of a batch in one second.
    """
    nodes_to_start: Annotated[int, Range(1, 1024)] = 1
    """Nodes required before experts are created, including this one."""
    spares: bool = False
    """A further node measures its link first. It stays a spare while the run would not end sooner
    with its experts, and joins when experts lack a host, or for the result."""
    keepers: Annotated[int, Range(0, 16)] = 1
    """Other nodes that back up an expert's latest snapshot."""
    snapshot_every_s: Annotated[float, Range(0.5, 3600.0)] = 5.0
    """Interval between snapshots. Updates since the last one are lost if the host fails."""
    replicas: Annotated[int, Range(0, 3)] = 0
    """Additional nodes that serve each expert, capacity permitting."""
    popular: Annotated[float, Range(0.01, 1.0)] = 0.5
    """Add a replica if an expert takes over this fraction of its host's time; 1 disables this."""
    replicas_average_s: Annotated[float, Range(0.2, 3600.0)] = 2.0
    """Interval at which a replica is averaged with its expert."""
    announced_s: Annotated[float, Range(5.0, 600.0)] = 60.0
    """Lifetime of a host's DHT record. Callers detect a failed host before it expires."""
    refresh_s: Annotated[float, Range(0.2, 60.0)] = 2.0
    """Interval between DHT lookups."""
    average_every: Annotated[int, Range(1, 1 << 20)] = 4
    """Batches between averages of the trunk: attention, gates, embedding and output head."""
    trunk_codec: PushCodec = "exact"
    """As `gossip.codec`. A compressed trunk goes to at most 8 neighbours, and less often than
    `average_every` if the link is too slow.
    """
    average_share: Fraction = 0.25
    """Weight of the peer's own trunk in that average."""
    batch_every_s: Annotated[float, Range(0.0, 3600.0)] = 0.0
    """Minimum interval between batches."""
    recipe: Literal["", "pretraining", "fine-tuning"] = ""
    """As `gossip.recipe`: trainers divide the run's steps, batch and data. They end with one trunk."""
    activations: Literal["int8", "bfloat16", "int4"] = "int8"
    """The encoding of the rows and gradients that go to and from a Hugging Face model's experts.
    `int4` has about half the traffic of `int8`, and changes each row by about a tenth.
    """
    microbatches: Annotated[int, Range(1, 16)] = 2
    """With a Hugging Face model, the microbatches in flight: one computes while the others wait."""
    keep_activations: bool = False
    """With a Hugging Face model, hosts keep a forward pass for its gradient while they have the
    memory. Otherwise trainers send the input again, and hosts recompute the pass.
    """

    def __post_init__(self) -> None:
        if self.k > math.prod(self.grid):
            raise SchemaError("k", f"must be at most the grid's size ({math.prod(self.grid)})")
        if self.k_min > self.k:
            raise SchemaError("k_min", f"must be at most k ({self.k})")

    def refine_traits(self, traits: ModeTraits) -> ModeTraits:
        if self.recipe:
            return traits
        reason = "without moe.recipe, its peers do not divide one order of the data"
        return replace(traits, lacks={**traits.lacks, Feature.SHARDS: reason})

    def check_run(self, run: RunSpec) -> None:
        """Refuse what this mode cannot train."""
        if isinstance(run.model, ScriptExpertsSpec):
            _check_script(run, run.model)
            return
        if self.recipe and not run.data.is_ordered:
            raise SchemaError("moe.recipe", "needs data from `murmura new`")
        if isinstance(run.model, HuggingFaceSpec):
            _check_mixture(self, run.model)
            return
        if not isinstance(run.model, ByteTransformerSpec) or not run.data.is_text:
            raise SchemaError(
                "model.kind", "a moe run trains a byte-transformer or a qwen3_moe model on text"
            )
        if run.model.link is not None:
            raise SchemaError("model.link", "applies only to pipelines")
        if self.trunk_codec != "exact" and run.model.dtype != "float32":
            raise SchemaError("moe.trunk_codec", 'must be "exact" unless the model is float32')
        if run.model.layers * math.prod(self.grid) > EXPERTS_MAX:
            raise SchemaError("moe.grid", f"a run can have at most {EXPERTS_MAX} experts in total")

    def grids(self, layers: int) -> tuple[Grid, ...]:
        """Return the grid of each layer of a model."""
        return tuple(Grid(f"{_LAYER_PREFIX}{index}", self.grid) for index in range(layers))

    def uids(self, layers: int) -> Iterator[ExpertUID]:
        """Yield all experts of a model."""
        for grid in self.grids(layers):
            yield from grid.uids()

    def averaging(self) -> GossipSpec:
        """Return the gossip settings for the trunk: plain averaging from a common start."""
        is_exact = self.trunk_codec == "exact"
        return GossipSpec(
            neighbours="full" if is_exact else "random",
            codec=self.trunk_codec,
            link_share=0.0 if is_exact else 0.5,
            recipe=self.recipe,
            one_model=bool(self.recipe),
            buffer_share=0.01 if self.recipe else 0.75,
            correct=False,
            screen=True,
            variance_factor=0.0,
            own_share=self.average_share,
            batches=self.average_every,
            average_after_batches=max(8, 2 * self.average_every),
            independent_averages=1,
            batch_every_s=self.batch_every_s,
            neighbours_to_start=self.nodes_to_start - 1,
        )


def sizes_of(run: RunSpec) -> Transformer:
    """Return the model of a run that daemons train."""
    assert run.model.transformer is not None
    return run.model.transformer


def grids_of(run: RunSpec) -> tuple[Grid, ...]:
    """Return the grid of each of its layers."""
    return run.settings(MoeSpec).grids(sizes_of(run).layers)


def layer_of(uid: ExpertUID) -> int:
    """Return the index of an expert's layer in such a run."""
    return int(uid.layer.removeprefix(_LAYER_PREFIX))


def expert_hidden(model: HuggingFaceSpec) -> int:
    """Return the hidden size of a mixture's experts, which have three matrices in every layer."""
    assert model.mixture is not None
    return model.mixture.parameters // (3 * model.width * model.layers * model.mixture.experts)


def _check_mixture(spec: MoeSpec, model: HuggingFaceSpec) -> None:
    if model.mixture is None:
        raise SchemaError("model.mixture", "is missing: a moe run needs a mixture of experts")
    if model.lora is not None:
        raise SchemaError("model.lora", "is not supported: hosts train whole experts")
    experts = model.mixture.experts
    if experts > STATED_MAX or model.layers * experts > _MODEL_EXPERTS_MAX:
        raise SchemaError(
            "model.mixture.experts",
            f"a moe run can have {STATED_MAX} per layer and {_MODEL_EXPERTS_MAX} in total",
        )
    fixed = {
        "grid": (experts,),
        "k": model.mixture.active,
        "hidden": expert_hidden(model),
        "router": "top-k",
        "route": "token",
        "replicas": 0,
    }
    for key, value in fixed.items():
        if getattr(spec, key) != value:
            raise SchemaError(f"moe.{key}", f"must be {json.dumps(value)} for this model")


def _check_script(run: RunSpec, model: ScriptExpertsSpec) -> None:
    if run.start is not None:
        raise SchemaError(
            "start", "the experts of this run are initialized by the scripts that host them"
        )
    if not run.data.is_scripted:
        raise SchemaError("data.kind", "must be script, because scripts supply the experts' data")
    for layer, sizes in model.layers.items():
        try:
            Grid(layer, sizes)
        except ValueError as error:
            raise SchemaError(f"model.layers.{layer}", str(error)) from error

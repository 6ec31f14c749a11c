"""The run file's `[collective]` table, which the Python API calls `DiLoCo`."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from typing import Annotated, ClassVar, Final, Literal

from murmura.protocols.averaging.settings import AveragingSpec
from murmura.protocols.collective.exclusions import data_features, refuse_excluded
from murmura.protocols.collective.recipe import RECIPES, Budget
from murmura.protocols.collective.traits import PLUG_IN, TRAITS, MethodTraits
from murmura.protocols.run import RunSpec
from murmura.protocols.run.learning import check_learns
from murmura.protocols.run.traits import Feature, ModeTraits
from murmura.protocols.schema import Fraction, Range, SchemaError, Size

FRAGMENTS_MAX: Final = 256
_SAMPLES_MAX: Final = 1 << 48
_SLOPES_MAX: Final = 1024
_ADAPTED: Final = ("local_steps", "outer_rate", "outer_momentum", "mixing", "early_share")
VERIFIED_STEPS_MAX: Final = 10
"""The most local steps in a verified run. Different CPUs drift apart by 3e-6 in ten steps, and by
1e-3 in a hundred, which could not be told from a false update.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectiveSpec:
    """DiLoCo (arXiv:2311.08105): peers take local steps, then average their outer gradients.

    Fragments and overlap follow Streaming DiLoCo (arXiv:2501.18512). Without a `recipe`,
    `training.batch` is each peer's batch per local step.
    """

    TRAITS: ClassVar[ModeTraits] = ModeTraits(
        lacks={Feature.SPLIT_MODEL: "every peer holds the whole model"},
        # The outer state and an encoded mean. The outer gradient takes memory only if there is room.
        host_vectors=2.25,
        takes_lean_experts=True,
    )
    ADDED: ClassVar[tuple[str, ...]] = (
        "aggregate",
        "recipe",
        "method",
        "spot_checks",
        "resume_exchanges",
        "expected_peers",
        "spares",
    )

    local_steps: Annotated[int, Range(1, 1 << 20)] = 30
    """Inner steps between two averages of a fragment (H). The papers find 30 as good as averaging
    every gradient, and 100 nearly as good."""
    outer_rate: Annotated[float, Range(0.0, 10.0)] = 0.4
    """The outer learning rate. Streaming DiLoCo uses 0.4 for all model sizes; 1 without momentum is
    plain averaging."""
    outer_momentum: Annotated[float, Range(0.0, 0.999)] = 0.9
    """The outer optimizer's Nesterov momentum."""
    fragments: Annotated[int, Range(1, FRAGMENTS_MAX)] = 1
    """Split the model between layers into this many fragments, and average each at a different step.
    This sends the same bytes in smaller bursts. At most `local_steps`, because each takes a round."""
    order: Literal["strided", "sequential"] = "strided"
    """Whether a fragment has every n-th layer or consecutive ones. Strided was slightly better in the
    paper."""
    overlap_steps: Annotated[int, Range(0, 1 << 20)] = 0
    """Inner steps to train while a fragment's mean is in flight (tau). The paper advises at most 5."""
    overlap_steps_max: Annotated[int, Range(0, 1 << 20)] = 0
    """If the mean is late, as on a slow link, train up to this many steps in total before waiting.
    0 means `overlap_steps`."""
    mixing: Fraction = 0.0
    """The share of its local parameters that a peer keeps after an overlapped average (alpha, 0.5 in
    the paper). With one step of overlap, 0 gives a slightly lower loss."""
    codec: Literal["float32", "float16", "bfloat16", "int8", "e3m0"] = "float32"
    """How outer gradients are encoded for sending; they are summed in float32. `e3m0` takes 4 bits
    per parameter, and 8 for the mean."""
    aggregate: Literal["mean", "clip"] = "mean"
    """`clip` pulls outlying outer gradients toward the majority before averaging, which bounds the
    influence of a Byzantine minority."""
    early_share: Fraction = 0.25
    """A peer joins a round that others have started once it has trained this share of `local_steps`,
    so nobody waits for stragglers. With 1, every peer trains all of its steps, except that the last
    round takes any work."""
    group_max: Annotated[int, Range(2, 64)] = 64
    """Peers that average together. With a `recipe`, further peers wait in reserve for a seat.
    Without one they form several groups that train different models, so keep it above the run's size."""
    peers_to_start: Annotated[int, Range(1, 1024)] = 1
    """Training starts once this many peers have loaded the model, including this one."""
    expected_peers: Annotated[int, Range(1, 1024)] = 1
    """The peers for which the run's length was chosen, if more than `peers_to_start`. When many more
    arrive, `murmura status` proposes a longer run."""
    gather_floor_s: Annotated[float, Range(0.0, 600.0)] = 1.0
    """The minimum wait for further peers after the latest arrival, while the DHT lists more. The
    wait adapts to observed arrival times."""
    gather_ceiling_s: Annotated[float, Range(0.1, 3600.0)] = 30.0
    """The maximum time from the first peer's arrival until the group is formed. If the previous mean
    reached some members late, both waits are longer by that delay."""
    recipe: Literal["", "pretraining", "muon-pretraining", "fine-tuning"] = ""
    """Share the run's work among the peers. `training.batch` is then the global batch, and local
    batches, round length, overlap and outer rates adapt to the peers present. Empty: every peer
    trains all steps with the settings above. `muon-pretraining` differs from `pretraining` only
    above 8 peers."""
    method: Annotated[str, Size(1, 64)] = "diloco"
    """The outer method: `diloco`, `lion`, `one_byte`, or an installed one. `lion` and `one_byte` have
    their own compression and outer step, so `codec`, `aggregate`, `outer_rate` and `outer_momentum`
    do not apply."""
    spot_checks: bool = False
    """With a `recipe`, members test whether a peer that claims over 8 times their speed has trained
    its samples, and then assign it more. Faster peers in reserve also replace the slowest members.
    This has no effect among scripts, or without a recipe."""
    resume_exchanges: bool = False
    """If a member leaves during an average, the others keep the finished parts and repeat only its
    shard. Verified runs and `one_byte` always repeat the whole exchange."""
    spares: bool = False
    """With a `recipe`, a further peer trains only if the run then ends at least 5% sooner, which it
    measures before it downloads the model. A tie does not shrink the group below `peers_to_start` or
    `expected_peers`."""

    def __post_init__(self) -> None:
        refuse_excluded(self._features())
        for item in fields(self):
            if self.recipe and item.name in _ADAPTED and getattr(self, item.name) != item.default:
                raise SchemaError(item.name, "is chosen by the recipe: remove one of the two keys")
        if self.fragments > self.local_steps:
            raise SchemaError(
                "fragments",
                f"must be at most local_steps ({self.local_steps}): each is averaged at a different step",
            )
        if self.tau_max >= self.local_steps:
            raise SchemaError(
                "overlap_steps" if self.overlap_steps == self.tau_max else "overlap_steps_max",
                f"must be below local_steps ({self.local_steps}): a mean must arrive before the next round",
            )
        if self.overlap_steps_max and self.overlap_steps_max < self.overlap_steps:
            raise SchemaError(
                "overlap_steps_max", f"must be 0, or at least overlap_steps ({self.overlap_steps})"
            )
        if self.gather_floor_s > self.gather_ceiling_s:
            raise SchemaError(
                "gather_floor_s", f"must not be above gather_ceiling_s ({self.gather_ceiling_s})"
            )

    @property
    def tau_max(self) -> int:
        """The most inner steps that a peer trains while a mean is in flight."""
        return max(self.overlap_steps, self.overlap_steps_max)

    @property
    def traits(self) -> MethodTraits:
        """The properties of the outer method."""
        return TRAITS.get(self.method, PLUG_IN)

    @property
    def is_zeroth_order(self) -> bool:
        """Whether peers train with forward passes only."""
        return not self.traits.needs_gradients

    @property
    def averaging(self) -> AveragingSpec:
        """How groups form."""
        return AveragingSpec(
            group_max=self.group_max,
            gather_floor_s=self.gather_floor_s,
            gather_ceiling_s=self.gather_ceiling_s,
            resumes=self.resume_exchanges,
        )

    def uses_momentum(self, members: int) -> bool:
        """Tell whether the next outer step of this many members reads DiLoCo's outer momentum."""
        if self.recipe:
            return RECIPES[self.recipe].has_momentum and members > 1
        return self.outer_momentum > 0

    def kept_share(self, *, overlapped: bool) -> float:
        """Return the share of its local parameters that a peer keeps when it applies a mean."""
        return self.mixing if overlapped else 0.0

    def refine_traits(self, declared: ModeTraits) -> ModeTraits:
        """Add what depends on the outer method and the recipe."""
        lacks = dict(declared.lacks)
        if not self.recipe:
            lacks[Feature.SHARDS] = "its peers divide the data only with collective.recipe"
        return replace(
            declared,
            lacks=lacks,
            needs_gradients=self.traits.needs_gradients,
            host_vectors=declared.host_vectors + self.traits.extra_vectors,
        )

    def check_run(self, run: RunSpec) -> None:
        """Refuse a model that does not suit the run's data or is not float32, and invalid
        combinations.
        """
        check_learns(run)
        if run.model.dtype != "float32":
            raise SchemaError("model.dtype", "must be float32 in a run of mode collective")
        if run.model.norm:
            raise SchemaError(
                "model.norm",
                "has running statistics, which are not averaged: a run of mode collective has none",
            )
        own = {name: f"collective.{key}" for name, key in self._features().items()}
        verified = {"verified": "security.verify"} if run.security.verify else {}
        lean = {"lean": "optimizer.expert_bits"} if run.has_lean_experts else {}
        refuse_excluded(own | verified | lean | data_features(run.data))
        self._check_limits(run)

    def _features(self) -> dict[str, str]:
        """Return the features of `exclusions` that this table turns on, with their keys."""
        overlap = "overlap_steps" if self.overlap_steps else "overlap_steps_max"
        features = (
            ("recipe", "recipe", self.recipe),
            ("fragments", "fragments", self.fragments > 1),
            ("overlap", overlap, self.tau_max),
            ("one_byte" if self.is_zeroth_order else "method", "method", self.method != "diloco"),
            ("codec", "codec", self.codec != "float32"),
            ("mean", "aggregate", self.aggregate != "clip"),
        )
        return {name: key for name, key, is_on in features if is_on}

    def _check_limits(self, run: RunSpec) -> None:
        if self.recipe and budget_of(run).samples > _SAMPLES_MAX:
            raise SchemaError(
                "training.steps",
                "must be finite in a run with a recipe; a script passes `total_steps` to `attach`",
            )
        if self.is_zeroth_order and self.local_steps > _SLOPES_MAX:
            raise SchemaError(
                "collective.local_steps", f"must be at most {_SLOPES_MAX} with one_byte"
            )
        if self.is_zeroth_order and max(run.optimizer.lr, run.optimizer.lr_min) > 1:
            raise SchemaError("optimizer.lr", "must be at most 1 with one_byte")
        if run.security.verify and self.local_steps > VERIFIED_STEPS_MAX:
            raise SchemaError(
                "collective.local_steps", f"must be at most {VERIFIED_STEPS_MAX} in a verified run"
            )


def budget_of(run: RunSpec) -> Budget:
    """Return the work of a run that has a recipe."""
    spec = run.settings(CollectiveSpec)
    recipe = replace(RECIPES[spec.recipe], mean_shrinks=spec.traits.mean_shrinks)
    wanted = max(spec.peers_to_start, spec.expected_peers)
    return Budget(run.training.steps, run.training.batch, recipe, spec.spares, wanted)

"""How peers of a `gossip` run average: the run file's `[gossip]` table, and what the Python API takes."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Literal, TypeAlias

from murmura.protocols.gossip.topology import degree_of
from murmura.protocols.run import RunSpec
from murmura.protocols.run.learning import check_learns
from murmura.protocols.run.traits import Feature, ModeTraits
from murmura.protocols.schema import Fraction, Range, SchemaError

PushCodec: TypeAlias = Literal["exact", "int8", "e3m0"]


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipSpec:
    """Asynchronous gossip averaging with variance correction (arXiv:2404.04616)."""

    ADDED: ClassVar[tuple[str, ...]] = (
        "codec",
        "link_share",
        "screen",
        "recipe",
        "one_model",
        "lead_max",
        "same_start",
    )
    TRAITS: ClassVar[ModeTraits] = ModeTraits(
        lacks={
            Feature.SPLIT_MODEL: "every peer holds the whole model",
            Feature.VERIFICATION: "there is no common state from which to recompute an update",
            Feature.REWIND: "its peers have different models during training",
        },
        host_vectors=4.0,  # the base, two snapshots and one neighbour's model
    )

    neighbours: Literal["random", "ring", "exponential", "full"] = "random"
    """The topology, which every peer derives from the run's seed."""
    degree: Annotated[int, Range(1, 64)] = 8
    """Neighbours per peer in the random graph. The paper's 8 mixes 50 peers in three exchanges."""
    target: Literal["median", "mean", "own", "mix"] = "median"
    """A tensor's variance after averaging: the median or mean of the received models, the peer's
    own, or a mix of own and mean weighted by `own_share`. The paper uses the mean, which a single
    Byzantine peer can control.
    """
    correct: bool = True
    """Restore the variance that averaging removes. False gives plain gossip."""
    own_share: Fraction = 0.1
    """Weight of the peer's own model in the average (c in the paper, which uses 0.5). On non-IID
    data, values from 0.05 to 0.15 converge sooner.
    """
    batches: Annotated[int, Range(1, 1 << 20)] = 1
    """Local batches between two pushes."""
    buffer_share: Annotated[float, Range(0.01, 1.0)] = 0.75
    """Average once this fraction of the live neighbours has sent a model. The paper's 1 waits for
    the slowest, and so averages less often.
    """
    average_after_batches: Annotated[int, Range(1, 1 << 20)] = 8
    """After this many batches, average with any models received, without waiting for stragglers."""
    push_share: Annotated[float, Range(0.01, 1.0)] = 1.0
    """Fraction of the tensors in each push, in rotation. 0.25 uses a quarter of the bandwidth."""
    codec: PushCodec = "exact"
    """`exact` pushes whole models. `int8` and `e3m0` push the change since the last push, in 8 or 4
    bits per parameter.
    """
    link_share: Annotated[float, Range(0.0, 1.0)] = 0.0
    """Train more than `batches` between pushes if they would take over this fraction of the time;
    0 disables this.
    """
    screen: bool = False
    """Test each received model's distance and its loss on the peer's own data, and refuse harmful
    ones. This replaces `variance_factor` and `clip`, and works from three members.
    """
    variance_factor: Annotated[float, Range(0.0, 1e6)] = 4.0
    """Reject a model if a tensor's variance is off the median by more than this factor; 0 disables
    the check. On uneven data, the default may reject an honest model in the first rounds.
    """
    clip: bool = True
    """Clip received models to the median distance from the peer's own."""
    independent_averages: Annotated[int, Range(0, 1 << 20)] = 4
    """A joining peer copies a neighbour's model once that has been averaged this many times."""

    def __post_init__(self) -> None:
        if 0 < self.variance_factor < 1.5:
            raise SchemaError("variance_factor", "must be 0, or at least 1.5: honest peers differ")
        if (self.recipe or self.lead_max) and not self.one_model:
            raise SchemaError("one_model", "must be true with a recipe or with lead_max")

    def refine_traits(self, declared: ModeTraits) -> ModeTraits:
        """Add what depends on the recipe."""
        lacks = dict(declared.lacks)
        if not self.recipe:
            lacks[Feature.SHARDS] = "its peers divide the data only with a recipe"
        return replace(declared, lacks=lacks)

    def check_run(self, run: RunSpec) -> None:
        """Refuse a model that cannot learn from the run's data, and data that a team cannot share."""
        check_learns(run)
        if self.one_model and run.data.is_scripted:
            raise SchemaError("gossip.one_model", "is not available to scripts")
        if self.recipe and (run.has_own_data or not run.data.is_ordered):
            raise SchemaError("gossip.recipe", "needs shared data, as `murmura new` describes it")
        if self.compresses and run.model.dtype != "float32":
            raise SchemaError("gossip.codec", 'must be "exact" unless the model is float32')

    batch_every_s: Annotated[float, Range(0.0, 3600.0)] = 0.0
    """Minimum interval between batches, which evens out fast and slow machines."""
    neighbours_to_start: Annotated[int, Range(0, 64)] = 0
    """Other peers required before training starts."""
    recipe: Literal["", "pretraining", "fine-tuning"] = ""
    """Members divide the run's steps, batch and data, with rates that suit this kind of training.
    Without a recipe, each peer takes all steps.
    """
    one_model: bool = False
    """At the end, members agree on one model, which those that return or join later receive too.
    A recipe and `lead_max` require this.
    """
    lead_max: Annotated[int, Range(0, 1 << 30)] = 0
    """Without a recipe, a peer slows down while it is more than this many steps ahead of others.
    0 disables this.
    """
    same_start: bool = False
    """All peers start from the same weights, as they always do with members' own data."""

    @property
    def parts(self) -> int:
        """The number of pushes needed to send a whole model."""
        return max(1, round(1 / self.push_share))

    @property
    def compresses(self) -> bool:
        return self.codec != "exact"

    def neighbours_among(self, peers: int) -> int:
        """Return the most neighbours that one of this many peers has."""
        return degree_of(self.neighbours, degree=self.degree, peers=peers)

    def enough(self, live_neighbours: int) -> int:
        """How many models fill the buffer."""
        return max(1, math.ceil(self.buffer_share * live_neighbours))

"""The gossip demo's metrics, their bounds, and a message for each violation. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar, Final

from murmura.node.commands.demo import result

GAP_POINTS_MAX: Final = 2.0
ALONE_POINTS_MIN: Final = 15.0
PLAIN_RATIO_MIN: Final = 3.0
SECONDS_MAX: Final = 180.0


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipFigures(result.DemoFigures):
    """The demo's metrics. Accuracies are on the test set, in percent."""

    DERIVED: ClassVar[tuple[str, ...]] = ("accuracy_gap_points", "plain_ratio")

    peers: int
    """Peers that survived to the end."""
    peers_killed: int
    peers_joined_late: int
    """Peers that started from a neighbour's model and trained to the end."""
    batches_per_peer: int
    accuracy_mean: float
    """The mean over the surviving peers' exported models."""
    accuracy_min: float
    accuracy_reference: float
    """The mean of models trained on as many samples as one peer, sampled from all data."""
    accuracy_alone_mean: float
    """For peers trained only on their own shard, for as many batches."""
    exchanges_to_target: float | None
    """Snapshots pushed per peer until the mean accuracy was 90 %."""
    plain_exchanges_to_target: float | None
    """The same swarm without the correction, in virtual time; null: not within the cap."""
    plain_exchanges_cap: float
    plain_accuracy: float
    """The accuracy of plain gossip at its cap."""
    models_refused: int

    @property
    def accuracy_gap_points(self) -> float:
        return self.accuracy_reference - self.accuracy_mean

    @property
    def plain_ratio(self) -> float | None:
        """Plain gossip's exchanges divided by ours, using its cap if it misses the target."""
        if not self.exchanges_to_target:
            return None
        plain = self.plain_exchanges_to_target or self.plain_exchanges_cap
        return plain / self.exchanges_to_target


def broken_bounds(figures: GossipFigures, *, shortened: bool) -> Iterator[str]:
    """Yield a message for each violated bound.

    Args:
      shortened: the user chose the batch count, so learning progress is not checked.
    """
    if figures.peers_killed != 1:
        yield f"{figures.peers_killed} peers were killed, one should be"
    if figures.peers_joined_late != 1:
        yield "no peer joined late, started from a neighbour's model and trained to the end"
    if shortened:
        return
    if not figures.accuracy_gap_points <= GAP_POINTS_MAX:
        yield (
            f"the peers' mean accuracy is {figures.accuracy_mean:.1f} %, {figures.accuracy_gap_points:.1f} points below "
            f"that of a model which saw all data; at most {GAP_POINTS_MAX:g} are allowed"
        )
    if not figures.accuracy_mean - figures.accuracy_alone_mean >= ALONE_POINTS_MIN:
        yield (
            f"peers that never exchange reach {figures.accuracy_alone_mean:.1f} %: the swarm's {figures.accuracy_mean:.1f} % "
            f"should be {ALONE_POINTS_MIN:g} points above"
        )
    if figures.plain_ratio is None:
        yield "the swarm's mean accuracy never reached 90 %"
    elif not figures.plain_ratio >= PLAIN_RATIO_MIN:
        yield (
            f"without the correction it takes {figures.plain_ratio:.2f} times as many exchanges; "
            f"at least {PLAIN_RATIO_MIN:g} times was expected"
        )
    yield from figures.slow(SECONDS_MAX)

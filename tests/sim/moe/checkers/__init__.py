"""What a moe run promises, each watched from outside: from what the cores take and say, and from what nodes really hold."""

from __future__ import annotations

from tests.sim.engine.checker import Checker
from tests.sim.moe.checkers.bounds import Bounded, TrafficBounded
from tests.sim.moe.checkers.hosting import (
    CapacityIsKept,
    ExpertsSettle,
    HandOverLosesNothing,
    NoOlderSteps,
    OneHostPerGeneration,
    OneHostSoon,
)
from tests.sim.moe.checkers.replicas import OnlyReplicasBlend, ReplicasAreFew, ReplicasFollow
from tests.sim.moe.checkers.returning import (
    GoesOnWhereItWas,
    LeftToItsHost,
    TakesBackTheNewest,
)
from tests.sim.moe.checkers.searching import (
    FindsOnlyTheLiving,
    FindsTheBest,
    FindsWhatIsThere,
    SearchIsQuick,
)
from tests.sim.moe.checkers.snapshots import (
    CopiesAreClose,
    KeptIsGenuine,
    NobodyHonestBlamed,
    NothingIsLost,
    OnlyWhatAHostSigned,
    WaitsForItsHolder,
)

ALL: tuple[type[Checker], ...] = (
    OneHostPerGeneration,
    NoOlderSteps,
    OneHostSoon,
    CapacityIsKept,
    HandOverLosesNothing,
    NothingIsLost,
    WaitsForItsHolder,
    OnlyWhatAHostSigned,
    KeptIsGenuine,
    CopiesAreClose,
    FindsTheBest,
    SearchIsQuick,
    FindsOnlyTheLiving,
    FindsWhatIsThere,
    Bounded,
    TrafficBounded,
    NobodyHonestBlamed,
    OnlyReplicasBlend,
    ReplicasAreFew,
    ReplicasFollow,
    LeftToItsHost,
    TakesBackTheNewest,
    GoesOnWhereItWas,
    ExpertsSettle,
)

__all__ = [
    "ALL",
    "Bounded",
    "CapacityIsKept",
    "CopiesAreClose",
    "ExpertsSettle",
    "FindsOnlyTheLiving",
    "FindsTheBest",
    "FindsWhatIsThere",
    "GoesOnWhereItWas",
    "HandOverLosesNothing",
    "KeptIsGenuine",
    "LeftToItsHost",
    "NoOlderSteps",
    "NobodyHonestBlamed",
    "NothingIsLost",
    "OneHostPerGeneration",
    "OneHostSoon",
    "OnlyReplicasBlend",
    "OnlyWhatAHostSigned",
    "ReplicasAreFew",
    "ReplicasFollow",
    "SearchIsQuick",
    "TakesBackTheNewest",
    "TrafficBounded",
    "WaitsForItsHolder",
]

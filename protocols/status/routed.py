"""The section of the mode `routed`."""

from murmura.protocols.status.mode import LocalTrainingStatus, TrainingSection
from murmura.protocols.status.services import ServiceSection


class HoldingSection(ServiceSection, total=False):
    """The stored experts. It is a section of its own while the mode does not run."""

    own_expert: str | None
    copies: int
    """The connected members that have confirmed `own_expert`."""
    experts: int


class RoutedSection(TrainingSection, LocalTrainingStatus, HoldingSection):
    pass

"""`[security]`: what the peers of a run do about members that lie. Without it they believe each other, as far as the mode does."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from murmura.protocols.ids import PeerID
from murmura.protocols.schema import Range, SchemaError, Size
from murmura.protocols.verification.probation import AVERAGES_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class SecuritySpec:
    """Not hashed at its defaults, so that runs from before this table are what they were."""

    ADDED: ClassVar[tuple[str, ...]] = ("owner_key",)

    verify: bool = False
    """Members sign what they hand in, recompute each other's work, and ban whoever has not done what it says. Mode collective."""
    validators: Annotated[int, Range(1, 16)] = 1
    """Members that recompute another one's work after each average. More find a liar sooner, and train less meanwhile."""
    probation: Annotated[int, Range(0, AVERAGES_MAX)] = 8
    """Averages in which a newcomer's work is checked and not used. In so many of a new run everybody's work is checked."""
    owner: Annotated[str, Size(0, 128)] = ""
    """Id of the node whose owner says who may take part; empty: whoever has an invite."""
    owner_key: Annotated[str, Size(0, 128)] = ""
    """The public key that may amend the run; empty: the run cannot be changed."""

    def __post_init__(self) -> None:
        for key, expected in (
            ("owner", "the id of a node: `murmura id` prints it"),
            ("owner_key", "the id of an owner key: `murmura owner` prints it"),
        ):
            try:
                if text := getattr(self, key):
                    PeerID.from_text(text).ed25519_public_key()
            except ValueError as error:
                raise SchemaError(key, f"must be {expected}") from error

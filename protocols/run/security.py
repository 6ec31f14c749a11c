"""`[security]`: defences against Byzantine members. Without it, only the mode's own checks apply."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from murmura.protocols.ids import PeerID
from murmura.protocols.schema import Range, SchemaError, Size
from murmura.protocols.verification.probation import AVERAGES_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class SecuritySpec:
    """Verification and access control. At its defaults, this table does not affect the run ID."""

    ADDED: ClassVar[tuple[str, ...]] = ("owner_key",)

    verify: bool = False
    """Members sign and recompute each other's updates, and ban Byzantine peers. Requires
    `collective` mode.
    """
    validators: Annotated[int, Range(1, 16)] = 1
    """Members that recompute another's work after each round. More validators detect a Byzantine
    peer sooner, but leave less time for training.
    """
    probation: Annotated[int, Range(0, AVERAGES_MAX)] = 8
    """Rounds in which a joining peer's work is checked but not used. All work is checked for this
    many rounds at the start of a run.
    """
    owner: Annotated[str, Size(0, 128)] = ""
    """ID of the node that manages the allowlist. If empty, any peer with an invite can join."""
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

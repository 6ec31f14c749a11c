"""What the model of the run says, for checkers."""

from __future__ import annotations

from dataclasses import dataclass

from murmura.protocols.pipeline.view import Record


@dataclass(frozen=True, slots=True)
class Decided:
    """The members of a term decided this record."""

    record: Record

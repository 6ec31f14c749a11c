"""What another node tells about itself, for `murmura status --peer` and `murmura top`.

`protocols.run.public` has checked the types and sizes, but every value is the other node's claim.
"""

from typing import NotRequired, TypedDict

from murmura.protocols.status.services import ContributionsTable


class RemoteDetails(TypedDict, total=False):
    """Earlier releases do not send these."""

    contributions: ContributionsTable
    name: str | None


class RemoteStatus(RemoteDetails):
    """The fields of `protocols.run.public.PublicStatus`, which explains them."""

    schema_version: int
    software: str | None
    state: str | None
    state_seconds: float | None
    run: str | None
    run_name: str | None
    mode: str | None
    in_run: bool | None
    role: str | None
    step: int | None
    peers: int | None
    clock_skew_seconds: float | None


class QueryOutcome(TypedDict):
    """A node's status, or the reason why there is none."""

    status: RemoteStatus | None
    problem: str | None


class TopRow(QueryOutcome):
    address: str
    name: NotRequired[str | None]
    reported_problem: NotRequired[str | None]
    """This and `name` are known only if the local node has asked."""

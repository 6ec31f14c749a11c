"""Whether others can dial this node: what it asks members, what they answer, and what follows from the answers.

The service `reach`. A member that is asked dials the asker back where it sees it, so nobody can be made to dial anybody else.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Annotated, Any, Final

from murmura.protocols.addresses import is_public
from murmura.protocols.schema import Range, Size
from murmura.protocols.untrusted import decode_untrusted

REACH_SERVICE: Final = "reach"
PORTS_MAX: Final = 4
"""Dialled for one question; a node listens on one or two."""

NO_WAY_IN: Final = (
    "no member of this run can be dialled: new peers cannot join, and lost"
    " connections cannot be restored; add a small public helper (`murmura help"
    " operations`, At home)"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReachRequest:
    """Asks a member to dial the asker back."""

    ports: Annotated[tuple[Annotated[int, Range(1, 65_535)], ...], Size(1, PORTS_MAX)]
    """Of TCP, at which the asker believes that it can be reached."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReachReply:
    reached: bool
    """One of the ports took a connection."""
    from_afar: bool
    """The asker was seen at a public address; if not, both are in one house, and the answer says little about others."""
    relays: bool
    """This member relays for those who cannot be dialled."""


class Way(enum.Enum):
    """How others get to a node, in the words of `status`."""

    DIRECT = "yes"
    MAPPED = "by port mapping"
    RELAYED = "through members"
    NONE = "no"


@dataclass(frozen=True, slots=True)
class Reach:
    """What is known of it; `way` is None until a member has answered."""

    way: Way | None = None
    relays: int = 0
    """Members that were asked and relay for this node."""
    no_way_in: bool = False
    """No member of the run can be dialled from outside, as far as this one sees."""


def reach_from(
    answers: Collection[ReachReply], *, mapped: bool, connected: Iterable[str] = ()
) -> Reach:
    """Draw the conclusion. One who could dial us settles it; those from afar are believed before those in the house.

    Args:
      mapped: the router has given us the port at which others find us.
      connected: addresses of those who have a connection of their own to us. Who cannot be dialled has dialled them, unless it was
        both at once, which takes QUIC.
    """
    if not answers:
        return Reach()
    relays = sum(answer.relays for answer in answers)
    heard_afar = [answer for answer in answers if answer.from_afar]
    if any(answer.reached for answer in heard_afar or answers):
        return Reach(Way.MAPPED if mapped else Way.DIRECT, relays)
    afar = [address for address in connected if is_public(address)]
    no_way_in = bool(afar) and all("/quic-v1" in address for address in afar)
    return Reach(Way.RELAYED if relays else Way.NONE, relays, no_way_in)


def reach_request_untrusted(message: Any) -> ReachRequest:
    """Read a question. Raises RemoteProtocolError only."""
    return decode_untrusted(ReachRequest, message)


def reach_reply_untrusted(message: Any) -> ReachReply:
    """Read an answer. Raises RemoteProtocolError only."""
    return decode_untrusted(ReachReply, message)

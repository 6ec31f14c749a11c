"""The `reach` service, which tests whether other peers can dial this node.

A member dials back only the requester's observed address, so it cannot be made to dial a third party.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.network.addresses import is_public
from murmura.protocols.schema import Range, Size
from murmura.protocols.wire.untrusted import decoder_of

REACH_SERVICE: Final = "reach"
PORTS_MAX: Final = 4
"""Maximum ports dialled per request. A node listens on one or two."""

NO_WAY_IN: Final = (
    "no member of this run can be dialled: new peers need a reply code, and lost connections may"
    " too; add a relay or a small public helper (`murmura help connecting`)"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReachRequest:
    """Asks a member to dial the requester back."""

    ports: Annotated[tuple[Annotated[int, Range(1, 65_535)], ...], Size(1, PORTS_MAX)]
    """The TCP ports on which the requester expects to be reachable."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReachReply:
    reached: bool
    """One of the ports accepted a connection."""
    from_afar: bool
    """The requester had a public address. If not, both share a LAN and the reply says little about others."""
    relays: bool
    """This member relays for peers that cannot be dialled."""


class Way(enum.Enum):
    """How other peers reach a node, as `status` shows it."""

    DIRECT = "yes"
    MAPPED = "by port mapping"
    RELAYED = "through members"
    NONE = "no"


@dataclass(frozen=True, slots=True)
class Reach:
    """A node's known reachability. `way` is None until a member has replied."""

    way: Way | None = None
    relays: int = 0
    """The number of queried members that relay for this node."""
    no_way_in: bool = False
    """No member of the run can be dialled from outside, as far as this one sees."""


def reach_from(
    answers: Collection[ReachReply], *, mapped: bool, connected: Iterable[str] = ()
) -> Reach:
    """Derive reachability. One successful dial suffices, and remote replies override those from the LAN.

    Args:
      mapped: the router has mapped our public port.
      connected: addresses of directly connected peers. An undialable node must have dialled them,
        except by hole punching, which requires QUIC.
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


reach_request_untrusted = decoder_of(ReachRequest)
reach_reply_untrusted = decoder_of(ReachReply)

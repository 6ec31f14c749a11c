"""For each mode that splits its model: how a host turns faulty, and whom a member blames."""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

from testkit.attacks import experts
from testkit.world.node import Node

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFaults:
    """All three are called only for a node that runs the mode."""

    is_host: Callable[[Node], bool]
    inject: Callable[[Node, random.Random], Callable[[], None]]
    """Returns the repair, which may be called after the node's process has ended."""
    blamed: Callable[[Node], Collection[str]]
    """The IDs of the hosts that this node has accused or excluded."""


def _inject_into_experts(node: Node, rng: random.Random) -> Callable[[], None]:
    name = rng.choice(list(experts.FAULTS))
    log.info("the experts of %s turn faulty: %s", node, name)
    return experts.inject(node.mode._peer.server, experts.FAULTS[name])


def _blamed_for_experts(node: Node) -> list[str]:
    placing = node.mode._placing
    return [row["peer_id"] for row in placing.accusing.suspects()] if placing else []


HOST_FAULTS: Final = {
    "moe": HostFaults(
        is_host=lambda node: bool(node.mode._peer and node.mode._peer.server.hosted),
        inject=_inject_into_experts,
        blamed=_blamed_for_experts,
    ),
}


def faults_of(node: Node) -> HostFaults | None:
    return HOST_FAULTS.get(node.mode.name) if node.mode else None

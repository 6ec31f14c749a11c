"""For each mode that splits its model: how a host turns faulty, and whom a member blames."""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import Final
from unittest import mock

from murmura.protocols.pipeline.audits import disputes
from testkit.attacks import experts, stages
from testkit.world.faulty_stages import set_fault
from testkit.world.node import Node

log = logging.getLogger(__name__)

_SUSPENSION_S: Final = 60.0
"""Of a stage's host. A week's runs take minutes."""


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


def _inject_into_stage(node: Node, rng: random.Random) -> Callable[[], None]:
    name = rng.choice(list(stages.FAULTS))
    log.info("the stage of %s turns faulty: %s", node, name)
    mock.patch.object(disputes, "SUSPENSION_S", _SUSPENSION_S).start()
    set_fault(node, stages.FAULTS[name])
    return partial(set_fault, node, stages.SOUND)


def _blamed_for_stages(node: Node) -> list[str]:
    if (audits := node.mode._audits) is None:
        return []
    accused = (each.finding for each in audits.core.accusations)
    return [str(each.subject.host) for each in (*accused, *audits.core.suspensions)]


def awaits_faulty_host(node: Node) -> bool:
    """Tell whether a run is halted by an accusation, or may lack the host that it has excluded."""
    if node.mode and node.mode.name == "moe":
        return bool(_blamed_for_experts(node) and node.mode._is_full)
    return bool(node.mode and node.mode.name == "pipeline" and _blamed_for_stages(node))


HOST_FAULTS: Final = {
    "pipeline": HostFaults(
        is_host=lambda node: bool(node.mode.parts()),
        inject=_inject_into_stage,
        blamed=_blamed_for_stages,
    ),
    "moe": HostFaults(
        is_host=lambda node: bool(node.mode._peer and node.mode._peer.server.hosted),
        inject=_inject_into_experts,
        blamed=_blamed_for_experts,
    ),
}


def faults_of(node: Node) -> HostFaults | None:
    return HOST_FAULTS.get(node.mode.name) if node.mode else None

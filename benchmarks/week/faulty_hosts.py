"""For each mode: how a member turns faulty, and whom a member blames."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Final
from unittest import mock

from torch import Tensor

from benchmarks.week.group import Group
from murmura.protocols.pipeline.audits import disputes
from testkit.attacks import experts, stages
from testkit.world import threads
from testkit.world.faulty_learners import reverse_gradients
from testkit.world.faulty_stages import named, set_fault
from testkit.world.node import Node

log = logging.getLogger(__name__)

_SUSPENSION_S: Final = 60.0
"""Of a stage's host. A week's runs take minutes."""
_GROSS_FAULTS: Final = ("negated gradient", "no backward pass")
"""No audit can pass them. The others may stay within the tolerance while adapters are small."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFaults:
    """All three are called only for a node that runs the mode."""

    is_host: Callable[[Node], bool]
    inject: Callable[[Node, Group], Callable[[], None]]
    """Returns the repair, which may be called after the node's process has ended."""
    blamed: Callable[[Node], Collection[str]] = lambda node: ()
    """The IDs of the hosts that this node has accused or excluded."""


def _inject_into_learner(node: Node, group: Group) -> Callable[[], None]:
    """The fault rests while the member is not outnumbered, because nothing is promised then."""

    def is_outnumbered() -> bool:
        others = (each for each in group.reachable_from(node) if each is not node)
        return sum(map(_is_training, others)) >= 2

    log.info("the gradients of %s turn faulty", node)
    return reverse_gradients(node, is_outnumbered)


def _is_training(node: Node) -> bool:
    progress = node.progress
    return bool(progress.step) and progress.role != "standby" and not progress.finished


def _inject_into_experts(node: Node, group: Group) -> Callable[[], None]:
    name = group.rng.choice(list(experts.FAULTS))
    log.info("the experts of %s turn faulty: %s", node, name)
    return experts.inject(node.mode._peer.server, experts.FAULTS[name])


def _blamed_for_experts(node: Node) -> list[str]:
    placing = node.mode._placing
    return [row["peer_id"] for row in placing.accusing.suspects()] if placing else []


def _inject_into_stage(node: Node, group: Group) -> Callable[[], None]:
    name = group.rng.choice(list(stages.FAULTS))
    log.info("the stage of %s turns faulty: %s", node, name)
    mock.patch.object(disputes, "SUSPENSION_S", _SUSPENSION_S).start()
    fault = stages.FAULTS[name]
    group.has_subtle_fault |= name not in _GROSS_FAULTS

    async def note_step() -> None:
        group.faulty_steps.add(node.step + 1)

    def grad_y(gradient: Tensor) -> Tensor:
        threads.wait(note_step)
        return fault.grad_y(gradient)

    def repair() -> None:
        set_fault(node, stages.SOUND)
        is_caught = any(str(node.peer_id) in named(each, "suspensions") for each in group.online())
        may_pass_later = node in group.members and not node.progress.finished
        group.has_subtle_fault |= may_pass_later and not is_caught

    set_fault(node, replace(fault, grad_y=grad_y))
    return repair


def _blamed_for_stages(node: Node) -> list[str]:
    if (audits := node.mode._audits) is None:
        return []
    accused = (each.finding for each in audits.core.accusations)
    return [str(each.subject.host) for each in (*accused, *audits.core.suspensions)]


_LEARNER_FAULTS: Final = HostFaults(is_host=_is_training, inject=_inject_into_learner)
HOST_FAULTS: Final = {
    "collective": _LEARNER_FAULTS,
    "gossip": _LEARNER_FAULTS,
    "routed": _LEARNER_FAULTS,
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
    return HOST_FAULTS[node.mode.name] if node.mode else None

"""Check that an amendment without a rewind loses no progress. Functions raise ConfigError.

Members may lie. That can delay an amendment until they are banned, or restart a pipeline from the
parameters that the owner's node has gathered, but it cannot choose the step.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from murmura.node.errors import ConfigError
from murmura.node.modes import info_of
from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.disks import Furthest
from murmura.protocols.owner.amendments.standing import Standing
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import counted

CANNOT_CONTINUE: Final = "writes no checkpoints"
_FORCE: Final = "`murmura amend --force` with the same options discards those steps"
_EXTEND: Final = "extend it as well, for example with `murmura amend --steps +100`"


def training(run: RunSpec, standings: Sequence[Standing]) -> list[Standing]:
    """Return the nodes that train a model which no rewind has discarded."""
    origins = (None, run.origin.digest)
    return [one for one in standings if one.step is not None and one.origin in origins]


def check_end(step: int, steps: int) -> None:
    if step >= steps:
        raise ConfigError(
            f"the run would continue from step {step}, but it ends at step {steps}", _EXTEND
        )


def check_members_end(run: RunSpec, standings: Sequence[Standing], steps: int) -> None:
    """Refuse a length that a member has reached. No claim can prevent an extension."""
    for one in training(run, standings):
        if (step := min(one.step or 0, run.training.steps)) >= steps:
            raise ConfigError(
                f"member {one.peer.short} is at step {step}, but the run would end at step {steps}",
                _EXTEND,
            )


def check_collective(run: RunSpec, standings: Sequence[Standing], me: PeerID, step: int) -> None:
    """Refuse if only members that would restart from `step` have the furthest state."""
    members = training(run, standings)
    longest_round = info_of(run.mode).round_steps_max(run)
    kept = (one for one in members if one.keeps_state or one.peer == me)
    safe = max([step, *((one.step or 0) + longest_round for one in kept)])
    for one in members:
        if (one.step or 0) > safe:
            raise ConfigError(
                f"member {one.peer.short} is at step {one.step}, but {CANNOT_CONTINUE}, and would"
                f" go back to this node's step {step}",
                "amend on that member with `murmura amend --key FILE`, or update it and turn its"
                " checkpoints on",
            )


def pipeline_hosts(run: RunSpec, standings: Sequence[Standing]) -> list[Standing]:
    """Return the hosts of a running pipeline. Refuse unless all have answered and no stage lacks one."""
    known = {one.peer: one for one in standings}
    listed = {peer for one in training(run, standings) for peer in one.members}
    advice = "start the nodes with `murmura run`, and amend while they run"
    if silent := sorted(listed - known.keys()):
        raise ConfigError(f"member {silent[0].short} of the pipeline does not answer", advice)
    hosts = training(run, [known[peer] for peer in sorted(listed)])
    roles = {one.role for one in hosts}
    for stage in range(info_of(run.mode).stages(run)):
        if f"stage {stage}" not in roles:
            raise ConfigError(f"no running member has stage {stage} of the pipeline", advice)
    return hosts


def check_gathered(run: RunSpec, standings: Sequence[Standing], step: int) -> None:
    """Refuse to restart a pipeline from parameters that a member had passed before they were gathered."""
    for one in training(run, standings):
        if (one.step or 0) > step:
            raise ConfigError(
                f"member {one.peer.short} is at step {one.step}, but this node has step {step}",
                "try again once `murmura status` shows the same step on both",
            )


def check_informed(
    run: RunSpec,
    standings: Sequence[Standing],
    me: PeerID,
    furthest: Furthest,
    last_members: Collection[PeerID],
) -> None:
    """Refuse to restart a pipeline from a node that is outside it, and cannot know its last step."""
    hosts = {one.peer: one.role for one in training(run, standings) if one.role != "joins"}
    if me in hosts:
        return
    if all(f"stage {stage}" in hosts.values() for stage in range(info_of(run.mode).stages(run))):
        raise ConfigError(
            "the members are training, and this node has not rejoined them",
            f"try again once `murmura status` shows their step; {_FORCE}",
        )
    if not furthest.has_witness and (others := sorted(set(last_members) - {me})):
        raise ConfigError(
            f"this node stopped at step {furthest.reached:,}, and member {others[0].short} may have"
            " continued: it is offline",
            f"start or update a member that has trained since; {_FORCE}",
        )


def check_furthest(furthest: Furthest, step: int) -> None:
    """Refuse to restart a pipeline behind a step of which its members have stored every stage."""
    if furthest.holder is not None and furthest.complete > step:
        raise ConfigError(
            f"member {furthest.holder.short} has stored step {furthest.complete:,}, but the run would"
            f" restart from step {step:,}, and lose {counted(furthest.complete - step, 'step')}",
            f"amend on that member with `murmura amend --key FILE`; {_FORCE}",
        )

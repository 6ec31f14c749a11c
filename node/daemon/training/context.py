"""Builds the context that a mode receives, which is all that it sees of the node."""

from __future__ import annotations

import dataclasses

from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.training.helping import is_to_begin
from murmura.node.daemon.training.phase_start import begins_phase
from murmura.node.machine.host.identity import verify_signature
from murmura.node.modes import info_of
from murmura.node.stored.run.siblings import read_siblings
from murmura.node.stored.run_file.file_places import TEXT
from murmura.node.stored.run_file.reading import options_of, refused_pattern
from murmura.protocols.network.invite import check_address
from murmura.protocols.run import RunSpec
from murmura.swarm.mode import RunContext
from murmura.swarm.mode_info import NodeOptions


def context_of(participation: Participation, run: RunSpec | None = None) -> RunContext:
    """Return the context that a mode receives. `run` includes this machine's local details."""
    machine = participation.machine
    remembered = set(map(check_address, participation.membership.remembered))
    allowlist = participation.allowlist
    return RunContext(
        run=run or participation.run,
        signer=machine.signer,
        verify=verify_signature,
        host=machine.host,
        directory=machine.directory,
        guard=machine.guard,
        rates=machine.rates,
        run_key=participation.membership.run_key,
        options=_options(participation),
        founding=lambda: _founding(participation),
        has_begun=lambda: participation.begun is not None and participation.begun.without_us(),
        folder=participation.membership.folder,
        lifecycle=machine.lifecycle,
        refuses_work=machine.refuses_work,
        rng=machine.rng,
        checkpoints=participation.checkpoints,
        unix_s=machine.network.unix_s,
        is_relayed=machine.is_relayed,
        members_known=len(remembered - {machine.peer_id}),
        was_alone=lambda: _was_alone(participation),
        contributions=participation.ledger,
        name=machine.config.name,
        name_of=participation.names.name_of,
        excludes=lambda peer: machine.banning.is_banned(peer) or allowlist.refuses(peer),
        is_expelled=lambda peer: peer in allowlist.access.banned,
        owner_node=lambda: participation.owner_node,
        files=participation.transfers.given,
        may_reuse=participation.transfers.may_reuse,
        siblings=read_siblings(participation.membership.folder),
        is_founder=_is_founder(participation),
        before_score=lambda: participation.before_score(),
    )


def _options(participation: Participation) -> NodeOptions:
    """Return the operator's options. A disallowed data path is replaced with the download path."""
    wanted = dataclasses.replace(
        options_of(participation.machine.config), new_epoch=participation.new_epoch
    )
    if refused_pattern(participation.run, wanted) is None:
        return wanted
    return dataclasses.replace(wanted, data=str(participation.membership.folder / TEXT))


def _is_founder(participation: Participation) -> bool:
    """It has the run file and no invite. With a peer list, `protocols.founding` chooses it."""
    config = participation.machine.config
    chosen = min(participation.membership.named, default=participation.peer_id)
    return bool(config.run) and not config.join and chosen == participation.peer_id


def _was_alone(participation: Participation) -> bool:
    membership = participation.membership
    has_company = (
        membership.targets(participation.peer_id)
        or participation.machine.lifecycle.snapshot.peers
        or any(entry.peer != participation.peer_id for entry in participation.ledger.entries())
    )
    return membership.first and not has_company


async def _founding(participation: Participation) -> bool:
    is_chosen = await _is_chosen_to_begin(participation)
    if participation.begun is None:
        return is_chosen
    if await participation.machine.host.peers():
        await participation.begun.look()
    # Peers that have waited for a pipeline's founder to load its stage make it look like a joiner.
    run = participation.run
    if info_of(run.mode).stages(run) and not participation.membership.was_with_others:
        is_chosen = is_chosen or (run.phase_id == run.run_id and participation.begun.awaits_us())
    return is_chosen and participation.begun.begin_here()


async def _is_chosen_to_begin(participation: Participation) -> bool:
    machine = participation.machine
    if participation.run.phase_id != participation.run.run_id:
        return await begins_phase(machine, participation.membership, participation.checkpoints)
    await participation.joining.founding_known.wait()
    return participation.membership.first or (
        machine.config.host and await is_to_begin(machine.host, participation.caller)
    )

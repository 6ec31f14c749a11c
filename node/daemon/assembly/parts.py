"""Builds a `Machine` and its `Participation`, and lists their permanent services."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

import trio

from murmura.node.daemon.assembly.startup import Startup
from murmura.node.daemon.completion.delivery import Delivery
from murmura.node.daemon.completion.receipts import Receipts
from murmura.node.daemon.completion.service import Completion
from murmura.node.daemon.files.transfers import Transfers
from murmura.node.daemon.joining.joining import Joining
from murmura.node.daemon.joining.names import Names
from murmura.node.daemon.monitoring.presence import Presence
from murmura.node.daemon.participation.crediting import Crediting
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.participation.recording import Recording
from murmura.node.daemon.security.allowlist import Allowlist
from murmura.node.daemon.team.service import TeamService
from murmura.node.machine.banning import Banning
from murmura.node.machine.direct_directory import DirectDirectory
from murmura.node.machine.host.clock import WallClock
from murmura.node.machine.host.limits import MemoryLimit
from murmura.node.machine.lifecycle.allowance import Allowance
from murmura.node.machine.lifecycle.hub_limits import node_client
from murmura.node.machine.lifecycle.notices import Notices, cloud_of
from murmura.node.machine.lifecycle.pausing import PausingService
from murmura.node.machine.lifecycle.state import NodeLifecycle
from murmura.node.machine.machine import Machine
from murmura.node.machine.network import Network
from murmura.node.machine.p2pd.relay import Relay
from murmura.node.machine.peer_filter import FilteredDirectory, FilteredHost
from murmura.node.machine.reachability.connections import Connections
from murmura.node.machine.reachability.punching import Punching
from murmura.node.machine.reachability.reaching import Reaching
from murmura.node.machine.reachability.relay_link import RelayLink
from murmura.node.machine.timekeeping import Timekeeping
from murmura.node.services import Service, ServiceGroup
from murmura.node.stored.checkpoints.room import Room
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.node.stored.run_file.reading import memory_max_bytes
from murmura.node.stored.team.audience import may_reuse
from murmura.protocols.ids import PeerID
from murmura.protocols.member.notices import ADDRESS
from murmura.swarm.inputs.files.giving import GivenFiles
from murmura.swarm.runtime.calls import Guard, Rates
from murmura.swarm.runtime.calls.endpoints import SHORT


def assemble(
    startup: Startup, lifecycle: NodeLifecycle, network: Network, rng: random.Random
) -> Participation:
    """The run affects the machine in two ways: its allowlist filters the whole network, and its
    store repeats the small writes that a full disk has refused.
    """
    config = startup.effective.config
    paths = startup.effective.paths
    membership = startup.membership
    guard = Guard()
    rates = Rates(
        upload_bytes_per_s=config.upload_bytes_per_s,
        download_bytes_per_s=config.download_bytes_per_s,
    )
    room = Room(membership.folder, runs=membership.folder.parent)
    checkpoints = Checkpoints(config, membership.folder, membership.run_id, room)
    store = checkpoints.results.store_small
    banning = Banning(
        paths.state_dir, network.host, network.unix_s, partial(store, "the list of bans")
    )
    not_banned = FilteredHost(network.host, banning.is_banned)
    allowlist = Allowlist(
        membership, startup.identity, not_banned, guard, rates, partial(store, "the allowlist")
    )
    allowlist.access = startup.access
    direct_directory = DirectDirectory(network.directory, network.unix_s)
    network = replace(network, directory=direct_directory)
    network = _without(network, lambda peer: banning.is_banned(peer) or allowlist.refuses(peer))
    writer = partial(store, "this month's traffic")
    allowance = Allowance(config.traffic_gb_month, paths.state_dir, rates, writer)
    machine = Machine(
        config=config,
        paths=paths,
        signer=startup.identity,
        rng=rng,
        network=network,
        relay=Relay(
            network.host,
            direct_peers=network.direct_peers,
            guard=guard,
            rates=rates,
            relays=config.relay,
        ),
        guard=guard,
        rates=rates,
        banning=banning,
        lifecycle=lifecycle,
        services=ServiceGroup(rng),
        pausing=PausingService(
            startup.whole_config,
            paths.state_dir,
            lifecycle,
            partial(store, "the pause setting"),
            allowance,
        ),
        memory=MemoryLimit(memory_max_bytes(startup.whole_config)),
        descriptors_max=startup.descriptors_max,
        clock=WallClock(network.unix_s, trio.current_time),
        direct_directory=direct_directory,
        started_unix_s=network.unix_s(),
        started_s=trio.current_time(),
    )
    return _participation(machine, startup, allowlist, checkpoints)


def permanent_services(
    participation: Participation, punching: Punching, *, is_unattended: bool = False
) -> Iterator[Service]:
    """Yield the services that start with the node, and continue during a pause.

    Args:
      is_unattended: a job has no terminal, so its machine may be rented by the hour.
    """
    machine = participation.machine
    config = machine.config
    yield from machine.network.services
    yield machine.pausing
    yield machine.banning
    yield participation.allowlist
    yield participation.joining
    yield participation.names
    yield (presence := Presence(participation))
    yield Crediting(participation)
    yield Recording(participation)
    yield (completion := Completion(participation, presence.status))
    yield Reaching(machine, participation.caller)
    yield punching
    if relay := participation.membership.relay:
        yield RelayLink(machine, relay, punching, participation.joining.greet)
    yield Connections(machine)
    yield Timekeeping(machine, participation.caller, participation.run_endpoints(SHORT))
    yield participation.checkpoints
    if not machine.pausing.embedded:
        yield (team := TeamService(participation))
        yield Receipts(participation, completion)
        yield Delivery(
            participation,
            completion,
            patience_s=config.finish_wait_s if is_unattended else math.inf,
            has_moved_on=lambda: team.is_behind,
        )
    if (cloud := cloud_of(config)) is not None and not machine.pausing.embedded:
        address = config.notices_address or ADDRESS
        yield Notices(cloud, machine.lifecycle, address=address, guessed=config.notices == "auto")


def _participation(
    machine: Machine, startup: Startup, allowlist: Allowlist, checkpoints: Checkpoints
) -> Participation:
    membership = startup.membership
    caller = machine.new_caller(membership.run_id, membership.run_key)
    names = Names(machine, membership.run_id)
    return Participation(
        machine=machine,
        membership=membership,
        caller=caller,
        joining=Joining(machine, membership, caller),
        names=names,
        allowlist=allowlist,
        transfers=Transfers(
            config=machine.config,
            membership=membership,
            host=machine.host,
            caller=caller,
            rng=machine.rng,
            room=checkpoints.room,
            given=GivenFiles(machine.rates.file_wait_s),
            name_of=names.name_of,
            data_place=startup.data_place,
            hub=node_client(machine.config, machine.rates),
            may_reuse=partial(may_reuse, machine.config, machine.paths, membership.run_id),
        ),
        checkpoints=checkpoints,
        new_epoch=startup.new_epoch,
        skip_reason=startup.skip_reason,
    )


def _without(network: Network, is_excluded: Callable[[PeerID], bool]) -> Network:
    return replace(
        network,
        host=FilteredHost(network.host, is_excluded),
        directory=FilteredDirectory(network.directory, is_excluded),
    )

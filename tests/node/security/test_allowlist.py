"""A run for certain people: who has the invite knocks, the owner lets in, and all others hear of it."""

from __future__ import annotations

import errno
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trio

from murmura.node.daemon.handlers.commands import command_table
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.security.allowlist import FILE, Allowlist
from murmura.node.errors import ControlError
from murmura.node.machine.host.identity import Identity
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.member.allowlist import Introduction, new_list
from murmura.swarm.runtime.calls import CALL_FAILURES
from testkit.fakes.signer import SeededSigner
from testkit.node.nodes import RUN_TOML, World, invite_of
from testkit.patience import PATIENCE_S
from tests.node.security.worlds import play

pytestmark = pytest.mark.trio
STRANGER = SeededSigner(7)


async def owner_of(world: World) -> Participation:
    """Start the node that says who may take part."""
    folder = world.folder / "owner"
    folder.mkdir(mode=0o700)
    owner = Identity.load_or_create(folder / "identity.key").peer_id
    run = world.run_file(f'{RUN_TOML}\n[security]\nowner = "{owner}"\n')
    return await start(world, "owner", run=run)


async def start(world: World, name: str, **flags: Any) -> Participation:
    node = await world.node(name, **flags)
    world.nursery.start_soon(node.machine.services.keep_running, node.allowlist)
    return node


async def until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - several nodes' states
        await trio.sleep(0.02)


async def call_for_ever(node: Participation, peer: PeerID) -> None:
    while True:
        await node.caller.call(peer, "run", {}, deadline_s=PATIENCE_S)
        await trio.sleep(0.02)


def test_who_knocks_takes_part_once_the_owner_lets_it_in_and_until_it_does_no_more(
    tmp_path: Path,
) -> None:
    async def script(world: World) -> None:
        owner = await owner_of(world)
        friend = await start(world, "friend", join=invite_of(owner))
        await until(lambda: f"murmura admit {friend.peer_id}" in friend.allowlist.problem)
        assert friend.membership.spec is None
        commands = command_table(owner)
        assert [row["peer_id"] for row in (await commands["guests"]({}))["knocking"]] == [
            str(friend.peer_id)
        ]
        await commands["admit"]({"peer": friend.peer_id.short})
        friend.machine.lifecycle.redial.set()
        await friend.joining.run_known.wait()
        await until(lambda: friend.allowlist.peers == (friend.peer_id,))
        assert not friend.allowlist.problem

        stranger = await start(world, "stranger", join=invite_of(owner))
        await until(lambda: bool(stranger.allowlist.problem))
        await stranger.machine.host.connect(friend.machine.host.addresses()[0])
        with pytest.raises(CALL_FAILURES):
            await stranger.caller.call(friend.peer_id, "run", {}, deadline_s=PATIENCE_S)

        await commands["admit"]({"peer": str(friend.peer_id), "remove": True})
        with pytest.raises(CALL_FAILURES):  # streams that are open end when the owner hangs up
            await call_for_ever(friend, owner.peer_id)

    play(tmp_path, script)


def test_only_the_owner_writes_the_list_and_it_outlives_the_node(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        owner = await owner_of(world)
        owner.allowlist.admit(STRANGER.peer_id)
        run, known = owner.membership.run_id, owner.allowlist._list
        assert known is not None
        for forged in (
            new_list(STRANGER, run, 9, [STRANGER.peer_id]),
            replace(known, number=9),
            replace(known, number=9, peers=()),
        ):
            with pytest.raises(RemoteProtocolError):
                owner.allowlist._take(Introduction(known=forged))

        def again() -> Allowlist:
            return Allowlist(
                owner.membership,
                owner.machine.signer,
                owner.machine.network.host,
                owner.machine.guard,
                owner.machine.rates,
            )

        assert again().peers == (STRANGER.peer_id,)
        (owner.membership.folder / FILE).write_bytes(b"\xc1torn")
        assert again().peers == ()
        assert again().refuses(STRANGER.peer_id), "the owner lets nobody in whom it does not know"

    play(tmp_path, script)


def test_a_received_list_applies_on_a_full_disk(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        node = await owner_of(world)
        newer = new_list(node.machine.signer, node.membership.run_id, 1, [STRANGER.peer_id])
        with mock.patch("tempfile.mkstemp", side_effect=OSError(errno.ENOSPC, "full")):
            node.allowlist._take(Introduction(known=newer))
        assert not node.allowlist.refuses(STRANGER.peer_id)

    play(tmp_path, script)


def test_a_run_without_an_owner_has_no_list(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        node = await start(world, "one", run=world.run_file())
        assert not node.allowlist.refuses(STRANGER.peer_id)
        with pytest.raises(ControlError, match="any peer with an invite"):
            node.allowlist.admit(STRANGER.peer_id)
        assert (await command_table(node)["guests"]({}))["owner"] is None

    play(tmp_path, script)


def test_a_damaged_list_fails_closed_and_no_list_goes_to_a_refused_peer(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        owner = await owner_of(world)
        owner.allowlist.admit(STRANGER.peer_id)
        outsider = await start(world, "out", join=invite_of(owner), run=owner.machine.config.run)
        await until(lambda: bool(outsider.allowlist.problem))
        assert outsider.allowlist.peers == ()

        (outsider.membership.folder / FILE).write_bytes(b"\xc1torn")
        guests = Allowlist(
            outsider.membership,
            outsider.machine.signer,
            outsider.machine.host,
            outsider.machine.guard,
            outsider.machine.rates,
        )
        assert guests.refuses(STRANGER.peer_id)
        guests._take(Introduction(known=owner.allowlist._list))
        assert not guests.refuses(STRANGER.peer_id)

    play(tmp_path, script)

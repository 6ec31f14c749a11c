"""A ban reaches whoever is connected already, outlives the node, and is made and lifted over the control socket."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from murmura.node.daemon.handlers.commands import command_table
from murmura.node.errors import ControlError
from murmura.node.machine.banning import FILE, Banning
from murmura.swarm.runtime.calls import CALL_FAILURES
from testkit import virtual_time
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.signer import SeededSigner
from testkit.node.nodes import World, invite_of
from tests.node.security.worlds import play

pytestmark = pytest.mark.trio
LIAR = SeededSigner(7).peer_id


def test_a_banned_node_is_hung_up_on_and_heard_again_once_pardoned(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        one = await world.node(run=world.run_file())
        other = await world.node(join=invite_of(one))
        await other.joining.run_known.wait()
        world.nursery.start_soon(one.machine.services.keep_running, one.machine.banning)
        commands = command_table(one)
        assert (await commands["ban"]({"peer": other.peer_id.short, "reason": "lies"}))[
            "peer_id"
        ] == str(other.peer_id)
        while one.peer_id in await other.machine.host.peers():  # noqa: ASYNC110 - it is hung up on
            await trio.sleep(0.01)
        with pytest.raises(CALL_FAILURES):
            await other.caller.call(one.peer_id, "run", {}, deadline_s=1.0)
        (row,) = (await commands["bans"]({}))["bans"]
        assert (row["peer_id"], row["reason"]) == (str(other.peer_id), "lies")
        assert (await commands["pardon"]({"peer": str(other.peer_id)}))["was_banned"]
        assert await other.machine.host.connect(one.machine.host.addresses()[0]) == one.peer_id
        assert (await commands["bans"]({}))["bans"] == []

    play(tmp_path, script)


def test_who_is_meant_must_be_clear(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        node = await world.node(run=world.run_file())
        ban = command_table(node)["ban"]
        with pytest.raises(ControlError, match="no peer is called 'bob'"):
            await ban({"peer": "bob"})
        with pytest.raises(ControlError, match="the node itself"):
            await ban({"peer": str(node.peer_id)})
        with pytest.raises(ControlError, match="for_s"):
            await ban({"peer": str(LIAR), "for_s": -1})
        node.names.known |= {LIAR: "bob", SeededSigner(8).peer_id: "bob"}
        with pytest.raises(ControlError, match="2 peers"):
            await ban({"peer": "bob"})
        await ban({"peer": str(LIAR)})
        assert node.machine.banning.is_banned(LIAR)

    play(tmp_path, script)


def test_bans_and_pardons_outlive_the_node_and_a_damaged_file_does_not_stop_it(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        async with MemoryNetwork.open() as network:
            host = network.join(SeededSigner(1).peer_id)

            def born() -> Banning:
                return Banning(tmp_path, host, lambda: 1e9)

            other = SeededSigner(8).peer_id
            first = born()
            first.ban(LIAR, "lies")
            first.ban(other, "lies", proof=b"p")
            first.pardon(other)
            second = born()
            assert [ban.peer for ban in second.live()] == [LIAR]
            assert not second.ban(other, "lies", proof=b"p")
            (tmp_path / FILE).write_bytes(b"\xc1torn")
            assert born().live() == []

    virtual_time.run(main)

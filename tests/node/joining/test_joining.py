"""Getting in and staying in: nodes on the in-memory network, in virtual time."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import msgpack
import pytest
import trio
import trio.testing

from murmura.node.daemon.joining.joining import MemberRecord
from murmura.node.daemon.monitoring.heartbeat import watch_health
from murmura.node.daemon.monitoring.status import build_status, one_line, unhealthy_reasons
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.participation.public_status import public_status
from murmura.node.errors import IdentityTakenError
from murmura.node.machine.host.identity import Identity
from murmura.protocols.founding import MODEL_HOLDER
from murmura.protocols.member.duplicate import Start
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.pipeline.view import Member, Record
from murmura.protocols.run.public import STATUS_SERVICE, PublicStatus, public_status_untrusted
from murmura.protocols.schema import decode, encode
from murmura.protocols.wire.ports import StreamClosedError
from murmura.protocols.wire.replies import Hello
from murmura.swarm.mode import Progress
from murmura.swarm.pipeline.recovery.journal import JOURNAL, Journal
from murmura.swarm.runtime.calls import Caller, CallError
from testkit.fakes.directory import MemoryDirectory
from testkit.fakes.signer import SeededSigner
from testkit.node.nodes import RUN_TOML, World, invite_of, make_startup, open_world

pytestmark = pytest.mark.trio

STRANGER = f"/memory/1/p2p/{SeededSigner(99).peer_id}"
"""An address where nobody is."""


def play(folder: Path, scene: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        async with open_world(folder) as world:
            await scene(world)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def state(node: Participation) -> LifecycleState:
    return node.machine.lifecycle.snapshot.state


def hold_state(*nodes: Participation) -> None:
    """Say for the absent training services that they have what they need."""
    for node in nodes:
        node.machine.lifecycle.has_state("test", "nothing to fetch")


class PlayedService:
    """A service of training that says which step it is at."""

    name = "pipeline"

    def __init__(self, step: int) -> None:
        self._step = step

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await trio.sleep_forever()

    async def drain(self, deadline_s: float) -> None:
        pass

    def status(self) -> dict[str, Any]:
        return {}

    task_seconds = 0.0

    def progress(self) -> Progress:
        return Progress(in_run=True, step=self._step)

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        raise NotImplementedError


def play_service(world: World, node: Participation, *, step: int) -> None:
    world.nursery.start_soon(node.machine.services.keep_running, PlayedService(step))


def test_the_first_node_is_in_its_swarm_at_once(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        node = await world.node(run=world.run_file())
        hold_state(node)
        await trio.sleep(3600)
        assert state(node) is LifecycleState.SERVING
        assert unhealthy_reasons(node) == []

    play(tmp_path, scene)


def test_a_volunteer_with_an_invite_fetches_the_run_and_joins(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        first = await world.node(run=world.run_file())
        joiner = await world.node(join=invite_of(first))
        assert joiner.membership.spec is None
        await joiner.joining.run_known.wait()
        assert joiner.run == first.run
        await trio.sleep(1)
        assert state(joiner) is LifecycleState.SYNCING
        hold_state(joiner)
        assert state(joiner) is LifecycleState.SERVING
        assert (joiner.membership.folder / "run.msgpack").exists()

    play(tmp_path, scene)


def test_an_unreachable_bootstrap_is_a_state_with_a_reason_not_an_end(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        node = await world.node(run=world.run_file(), private=False, bootstrap=[STRANGER])
        await trio.sleep(20)
        assert state(node) is LifecycleState.JOINING
        assert not node.joining.dialled[STRANGER].ok
        assert node.joining.dialled[STRANGER].reason
        await trio.sleep(600)
        assert state(node) is LifecycleState.ISOLATED
        assert any("isolated" in reason for reason in unhealthy_reasons(node))

    play(tmp_path, scene)


def test_one_address_that_answers_is_enough(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        first = await world.node(run=world.run_file())
        joiner = await world.node(join=invite_of(first), bootstrap=[STRANGER])
        await joiner.joining.run_known.wait()
        await trio.sleep(60)
        assert state(joiner) is LifecycleState.SYNCING

    play(tmp_path, scene)


def test_what_only_looks_like_an_address_is_a_reason_and_not_an_end(tmp_path: Path) -> None:
    """A stranger may announce anything as its address; everybody who looks up members dials it."""

    async def scene(world: World) -> None:
        first = await world.node(run=world.run_file())
        invite = invite_of(first)
        stranger = await world.node("stranger", join=invite)
        await stranger.joining.run_known.wait()
        await trio.sleep(5)
        nonsense = f"/x/y/z/p2p/{stranger.peer_id}"
        record = msgpack.packb({"addresses": [nonsense]})
        await stranger.machine.directory.announce(
            f"{stranger.membership.run_id}/members", record, 600.0
        )
        joiner = await world.node("joiner", join=invite)
        await trio.sleep(300)
        assert state(joiner) is LifecycleState.SYNCING
        assert "not an address" in joiner.joining.dialled[nonsense].reason
        (joining,) = [m for m in joiner.machine.services.members if m.service.name == "joining"]
        assert (joining.up, joining.restarts) == (True, 0)

    play(tmp_path, scene)


def test_a_node_that_comes_up_later_is_found(tmp_path: Path) -> None:
    """The joiner starts first; the bootstrap node a quarter of an hour later, under the address that was expected."""

    async def scene(world: World) -> None:
        first = await world.node("first", run=world.run_file())
        invite = invite_of(first)
        world.network.crash(first.peer_id)
        joiner = await world.node(join=invite)
        await trio.sleep(900)
        assert state(joiner) is LifecycleState.ISOLATED
        await world.node("first", run=world.run_file())
        await trio.sleep(120)
        assert state(joiner) is LifecycleState.SYNCING

    play(tmp_path, scene)


def test_after_an_outage_the_node_is_back_without_a_restart(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        first = await world.node(run=world.run_file())
        joiner = await world.node(join=invite_of(first))
        await joiner.joining.run_known.wait()
        hold_state(first, joiner)
        await trio.sleep(30)
        world.network.link(first.peer_id, joiner.peer_id).cut = True
        world.network.reset(first.peer_id, joiner.peer_id)
        await trio.sleep(120)
        assert state(joiner) is LifecycleState.ISOLATED
        world.network.heal(first.peer_id, joiner.peer_id)
        await trio.sleep(120)
        assert state(joiner) is LifecycleState.SERVING
        assert state(first) is LifecycleState.SERVING

    play(tmp_path, scene)


def test_members_meet_each_other_through_the_directory(tmp_path: Path) -> None:
    """Two joiners know only the first node; the directory introduces them, so that the first may go."""

    async def scene(world: World) -> None:
        first = await world.node(run=world.run_file())
        a = await world.node(join=invite_of(first))
        b = await world.node(join=invite_of(first))
        await trio.sleep(200)
        assert b.peer_id in await a.machine.host.peers()
        world.network.crash(first.peer_id)
        await trio.sleep(200)
        assert state(a) is state(b) is LifecycleState.SYNCING

    play(tmp_path, scene)


def test_a_node_that_was_in_comes_back_through_those_it_remembers(tmp_path: Path) -> None:
    """The invite named only the first node, which is gone for good; the run file is not asked for again either."""

    async def scene(world: World) -> None:
        first = await world.node(run=world.run_file())
        invite = invite_of(first)
        await world.node(join=invite)
        returning = await world.node("returning", join=invite)
        await trio.sleep(200)
        world.network.crash(returning.peer_id)
        world.network.crash(first.peer_id)
        returning = await world.node("returning", join=invite)
        assert returning.joining.run_known.is_set()
        await trio.sleep(60)
        assert state(returning) is LifecycleState.SYNCING

    play(tmp_path, scene)


def test_a_first_node_that_dialled_nobody_comes_back_through_those_who_came_to_it(
    tmp_path: Path,
) -> None:
    """Or else it would found a second swarm beside its own."""

    async def scene(world: World) -> None:
        first = await world.node("first", run=world.run_file())
        await world.node(join=invite_of(first))
        await trio.sleep(200)
        world.network.crash(first.peer_id)
        first = await world.node("first", run=world.run_file())
        assert not first.membership.first
        await trio.sleep(60)
        assert state(first) is LifecycleState.SYNCING

    play(tmp_path, scene)


def named_nodes(tmp_path: Path, count: int) -> tuple[list[str], list[str]]:
    """Return names and addresses of nodes that have not been started; the first may begin the run."""
    (tmp_path / "run.toml").write_text(RUN_TOML)
    flags = {"run": str(tmp_path / "run.toml")}
    startups = {"n0": make_startup(tmp_path / "n0", **flags)}
    invite = startups["n0"].membership.invite([STRANGER]).to_text()
    startups |= {
        f"n{k}": make_startup(tmp_path / f"n{k}", join=invite, **flags) for k in range(1, count)
    }
    names = sorted(startups, key=lambda name: startups[name].identity.peer_id)
    return names, [f"/memory/1/p2p/{startups[name].identity.peer_id}" for name in names]


def test_of_nodes_started_at_once_with_each_others_names_one_begins_the_run(
    tmp_path: Path,
) -> None:
    async def scene(world: World) -> None:
        run_file = world.run_file()
        names, addresses = named_nodes(tmp_path, 4)
        nodes = [await world.node(name, run=run_file, bootstrap=addresses) for name in names]
        for node in nodes:
            await node.joining.founding_known.wait()
        await trio.sleep(60)
        assert [node.membership.first for node in nodes] == [True, False, False, False]
        assert {state(node) for node in nodes} == {LifecycleState.SYNCING}

    play(tmp_path, scene)


def test_the_founder_that_comes_back_without_its_memory_joins_those_who_are_in(
    tmp_path: Path,
) -> None:
    async def scene(world: World) -> None:
        run_file = world.run_file()
        names, addresses = named_nodes(tmp_path, 2)
        other = await world.node(names[1], run=run_file, bootstrap=addresses)
        play_service(world, other, step=3)
        founder = await world.node(names[0], run=run_file, bootstrap=addresses)
        await founder.joining.founding_known.wait()
        assert not founder.membership.first

    play(tmp_path, scene)


def test_the_founder_that_was_in_with_others_waits_for_all_who_were_named(
    tmp_path: Path,
) -> None:
    """They may be in the run still, and only cut off."""

    async def scene(world: World) -> None:
        run_file = world.run_file()
        names, addresses = named_nodes(tmp_path, 2)
        others = [Member(SeededSigner(k).peer_id, 1, 0, 0) for k in (1, 2)]
        startup = make_startup(tmp_path / names[0], run=run_file)
        Journal(startup.membership.folder / JOURNAL).append(
            Record(index=7, step=7, lead=others[0].peer, members=tuple(others))
        )
        founder = await world.node(names[0], run=run_file, bootstrap=addresses)
        await trio.sleep(600)
        assert not founder.joining.founding_known.is_set()
        await world.node(names[1], run=run_file, bootstrap=addresses)
        await founder.joining.founding_known.wait()
        assert founder.membership.first  # it has lost the run as well

    play(tmp_path, scene)


def test_a_first_node_that_left_others_behind_does_not_begin_the_run_again_by_itself(
    tmp_path: Path,
) -> None:
    run_file = tmp_path / "run.toml"
    run_file.write_text(RUN_TOML)
    startup = make_startup(tmp_path / "first", run=str(run_file))
    assert startup.membership.first
    journal = Journal(startup.membership.folder / JOURNAL)
    alone = Member(startup.identity.peer_id, 1, 0, 0)
    journal.append(Record(index=0, step=0, lead=alone.peer, members=(alone,)))
    assert make_startup(tmp_path / "first", run=str(run_file)).membership.first
    other = Member(SeededSigner(1).peer_id, 1, 0, 0)
    journal.append(Record(index=1, step=0, lead=alone.peer, members=(alone, other)))
    assert not make_startup(tmp_path / "first", run=str(run_file)).membership.first
    assert make_startup(tmp_path / "first", run=str(run_file), new_swarm=True).membership.first


def test_a_private_run_is_closed_to_those_without_its_key(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        first = await world.node(run=world.run_file())
        invited = await world.node(join=invite_of(first))
        guessing = await world.node(
            run=world.run_file(), private=False, bootstrap=list(first.machine.host.addresses())
        )
        await trio.sleep(60)
        assert state(invited) is LifecycleState.SYNCING
        assert state(guessing) in (LifecycleState.JOINING, LifecycleState.ISOLATED)
        (dialled,) = guessing.joining.dialled.values()
        assert "wrong-key" in dialled.reason

    play(tmp_path, scene)


def test_a_node_of_another_run_is_not_joined(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        first = await world.node(run=world.run_file())
        other_run = world.run_file("seed = 5\n" + RUN_TOML)
        other = await world.node(
            run=other_run, private=False, bootstrap=list(first.machine.host.addresses())
        )
        await trio.sleep(10)
        assert state(other) is LifecycleState.JOINING
        (dialled,) = other.joining.dialled.values()
        assert "wrong-run" in dialled.reason

    play(tmp_path, scene)


def test_a_stranger_sees_the_public_status_and_nothing_private(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        node = await world.node(run=world.run_file(), private=False)
        visitor = Caller(world.network.join(SeededSigner(50).peer_id), hello=Hello(role="visitor"))
        answer = await visitor.call(node.peer_id, STATUS_SERVICE, {}, deadline_s=5)
        status = public_status_untrusted(answer.message)
        assert status.run == node.membership.run_id
        assert status.run_name == "try"
        assert status.state == "syncing"
        text = repr(answer.message)
        assert str(tmp_path) not in text
        assert "/memory/" not in text
        with pytest.raises((CallError, StreamClosedError)):
            await visitor.call(node.peer_id, "run", {}, deadline_s=5)

    play(tmp_path, scene)


def test_a_private_run_tells_strangers_only_that_the_node_is_up(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        node = await world.node(run=world.run_file(), private=True)
        membership = node.membership
        wrong = Hello(run=membership.run_id)
        for number, (hello, key) in enumerate(((Hello(), None), (wrong, None), (wrong, b"x" * 32))):
            host = world.network.join(SeededSigner(50 + number).peer_id)
            visitor = Caller(host, hello=hello, run_key=key)
            answer = await visitor.call(node.peer_id, STATUS_SERVICE, {}, deadline_s=5)
            assert set(answer.message) == {f.name for f in dataclasses.fields(PublicStatus)}
            assert all(value is None for value in answer.message.values())
        host = world.network.join(SeededSigner(60).peer_id)
        invited = Caller(host, hello=wrong, run_key=membership.run_key)
        answer = await invited.call(node.peer_id, STATUS_SERVICE, {}, deadline_s=5)
        assert public_status_untrusted(answer.message).run == membership.run_id

    play(tmp_path, scene)


def test_the_public_status_costs_nothing_that_grows_with_the_run(tmp_path: Path) -> None:
    """It is made of what is kept at hand: no service is asked for its whole status, with all its members."""

    async def scene(world: World) -> None:
        node = await world.node(run=world.run_file())
        for member in node.machine.services.members:
            member.service.status = None  # type: ignore[assignment,method-assign]
        assert public_status(node).peers == 0

    play(tmp_path, scene)


def test_a_leaving_node_withdraws_its_address(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        first = await world.node(run=world.run_file())
        joiner = await world.node(join=invite_of(first))
        await trio.sleep(60)
        key = f"{first.membership.run_id}/members"
        assert len(await first.machine.directory.look_up(key)) == 2
        await joiner.machine.services.drain(20)
        (left,) = await first.machine.directory.look_up(key)
        assert left.peer == first.peer_id

    play(tmp_path, scene)


async def announce_as(world: World, node: Participation, start: Start) -> MemoryDirectory:
    """Do what a copy of this node's state folder does on another machine."""
    assert isinstance(node.machine.signer, Identity)
    record = MemberRecord(addresses=tuple(node.machine.host.addresses()), start=start)
    key = f"{node.membership.run_id}/members"
    copy = world.dht.directory(node.machine.signer)
    await copy.announce(key, msgpack.packb(encode(record)), 300.0)
    return copy


def test_a_node_whose_identity_an_older_node_uses_says_so_and_leaves(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        node = await world.node(run=world.run_file())
        await trio.sleep(60)
        assert unhealthy_reasons(node) == []
        await announce_as(world, node, Start(node.machine.started_unix_s - 100, 1))
        await trio.sleep(200)
        assert node.machine.lifecycle.leave_asked.is_set()
        assert isinstance(node.machine.fatal, IdentityTakenError)
        assert node.machine.fatal.exit_code == 78
        assert "identity.key" in str(node.machine.fatal)

    play(tmp_path, scene)


def test_the_older_of_two_goes_on_and_is_unhealthy_while_the_other_is_there(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        node = await world.node(run=world.run_file())
        key = f"{node.membership.run_id}/members"
        await trio.sleep(60)
        copy = await announce_as(world, node, Start(node.machine.started_unix_s + 100, 1))
        node.machine.duplicate.look()
        await trio.sleep(1)
        assert "identity" in unhealthy_reasons(node)[0]
        assert not node.machine.lifecycle.leave_asked.is_set()
        (record,) = await world.dht.directory(node.machine.signer).look_up(key)
        assert (
            decode(MemberRecord, msgpack.unpackb(record.value)).start == node.machine.start
        )  # to be seen
        copy.crash()
        await trio.sleep(400)
        assert unhealthy_reasons(node) == []

    play(tmp_path, scene)


def test_what_a_former_life_of_this_node_has_signed_disturbs_nobody(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        startup = make_startup(tmp_path / "again", run=world.run_file())
        copy = world.dht.directory(startup.identity)
        record = MemberRecord(addresses=(), start=Start(1.0, 1))
        key = f"{startup.membership.run_id}/members"
        await copy.announce(key, msgpack.packb(encode(record)), 300.0)
        await trio.sleep(1)
        node = await world.node("again", run=world.run_file())
        await trio.sleep(300)
        assert node.machine.fatal is None
        assert unhealthy_reasons(node) == []

    play(tmp_path, scene)


def test_a_node_that_is_alone_says_so_and_since_when(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        first = await world.node(run=world.run_file())
        await trio.sleep(100)
        assert build_status(first, now_unix_s=5000.0)["network"]["alone_since"] is not None
        other = await world.node(join=invite_of(first))
        await trio.sleep(100)
        assert build_status(first, now_unix_s=5000.0)["network"]["alone_since"] is None
        assert "1 peer" in one_line(first).split(", ")
        world.network.crash(other.peer_id)
        await trio.sleep(3600)
        assert "alone since 1970-01-01T00:03:" in one_line(first)
        assert unhealthy_reasons(first)[0].startswith("isolated: alone for 59 min")

    play(tmp_path, scene)


def test_who_came_for_a_minute_is_remembered(tmp_path: Path) -> None:
    """Long after the start the directory is asked every two minutes; the evening may end before that."""

    async def scene(world: World) -> None:
        first = await world.node("first", run=world.run_file())
        await trio.sleep(1000)
        other = await world.node(join=invite_of(first))
        await trio.sleep(30)
        world.network.crash(other.peer_id)
        assert first.membership.targets(first.peer_id) == list(other.machine.host.addresses())

    play(tmp_path, scene)


@pytest.mark.parametrize("ahead_s", [-86_400.0, -900.0, -5.0, 5.0, 900.0, 3e7])
def test_a_clock_that_is_put_right_after_the_start_leaves_no_trace(
    tmp_path: Path, ahead_s: float
) -> None:
    """A board without a clock: its last life is in the directory still, and must not be taken for another node."""

    async def scene(world: World) -> None:
        world.dht.now_s = lambda: 1e9 + trio.current_time()
        first = await world.node(run=world.run_file())
        identity = make_startup(tmp_path / "board", join=invite_of(first)).identity
        record = MemberRecord(addresses=(), start=Start(world.dht.now_s() - 100.0, 1))
        key = f"{first.membership.run_id}/members"
        former = world.dht.directory(identity)
        await former.announce(key, msgpack.packb(encode(record)), 300.0)
        former.crash()
        world.clocks_ahead_s[identity.peer_id] = ahead_s
        board = await world.node("board", join=invite_of(first))
        await trio.sleep(10)
        assert any("clock" in reason for reason in unhealthy_reasons(board))
        world.clocks_ahead_s[board.peer_id] = 0.0
        await trio.sleep(20)
        assert unhealthy_reasons(board) == unhealthy_reasons(first) == []
        assert board.machine.fatal is None
        assert board.machine.skew.seconds == pytest.approx(0.0, abs=0.1)
        listed = await first.machine.directory.look_up(key)
        assert {record.peer for record in listed} == {first.peer_id, board.peer_id}
        assert len(await board.machine.directory.look_up(key)) == 2

    play(tmp_path, scene)


@pytest.mark.parametrize("ahead_s", [-86_400.0, -5.0, 5.0, 900.0])
@pytest.mark.parametrize("wrong", [0, 2])
def test_members_find_each_other_although_one_clock_is_wrong(
    tmp_path: Path, wrong: int, ahead_s: float
) -> None:
    async def scene(world: World) -> None:
        world.dht.now_s = lambda: 1e9 + trio.current_time()
        first = await world.node(run=world.run_file())
        nodes = [first, *[await world.node(join=invite_of(first)) for _ in range(2)]]
        await trio.sleep(30)
        world.clocks_ahead_s[nodes[wrong].peer_id] = ahead_s
        await trio.sleep(200)
        for node in nodes:
            await node.machine.directory.announce("key", b"value", 60.0)
        await trio.sleep(1)
        for node in nodes:
            assert len(await node.machine.directory.look_up("key")) == len(nodes)
            assert bool(unhealthy_reasons(node)) == (node is nodes[wrong])
        await nodes[wrong].machine.directory.withdraw("key")
        await trio.sleep(1)
        assert len(await nodes[1].machine.directory.look_up("key")) == len(nodes) - 1

    play(tmp_path, scene)


def test_a_clock_that_goes_wrong_later_is_noticed_too(tmp_path: Path) -> None:
    async def scene(world: World) -> None:
        first = await world.node(run=world.run_file())
        other = await world.node(join=invite_of(first))
        await trio.sleep(500)
        world.clocks_ahead_s[other.peer_id] = 60.0
        await trio.sleep(20)
        assert "60.0 s ahead of" in unhealthy_reasons(other)[0]
        await trio.sleep(200)
        assert "60.0 s behind" in unhealthy_reasons(first)[0], "of two, nobody knows who is right"
        world.clocks_ahead_s[other.peer_id] = 0.0
        await trio.sleep(30)
        assert unhealthy_reasons(other) == unhealthy_reasons(first) == []

    play(tmp_path, scene)


def test_a_wait_for_the_model_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scene(world: World) -> None:
        node = await world.node(run=world.run_file())
        service = PlayedService(0)
        service.progress = lambda: Progress(waiting_for=MODEL_HOLDER)
        world.nursery.start_soon(node.machine.services.keep_running, service)
        world.nursery.start_soon(watch_health, node)
        await trio.sleep(30)

    play(tmp_path, scene)
    assert caplog.text.count("offline or paused") == 1


def test_a_run_that_stands_still_is_unhealthy_and_one_that_goes_on_again_is_not(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def scene(world: World) -> None:
        node = await world.node(run=world.run_file())
        hold_state(node)
        service = PlayedService(3)
        world.nursery.start_soon(node.machine.services.keep_running, service)
        world.nursery.start_soon(watch_health, node)
        await trio.sleep(55)
        assert unhealthy_reasons(node) == []
        await trio.sleep(10)
        assert unhealthy_reasons(node)[0].startswith("no step for 6")
        assert node.machine.lifecycle.takes_work  # nothing else comes of it
        service._step = 4
        await trio.sleep(2)
        assert unhealthy_reasons(node) == []
        node.machine.lifecycle.drain("test")
        await trio.sleep(200)
        assert unhealthy_reasons(node) == []

    with caplog.at_level("INFO"):
        play(tmp_path, scene)
    said = [
        r.getMessage()
        for r in caplog.records
        if r.name == "murmura.node.daemon.monitoring.heartbeat"
    ]
    assert [text.split(":")[0] for text in said] == ["unhealthy", "healthy again"]

"""Teams of whole nodes on the in-memory network. They restart as daemons do, but do not train."""

import random
from dataclasses import fields, replace

import pytest
import trio
from trio.testing import MockClock

from murmura.node.daemon.assembly.parts import assemble
from murmura.node.daemon.assembly.public import serve_public
from murmura.node.daemon.assembly.startup import prepared
from murmura.node.daemon.participation.crediting import Crediting
from murmura.node.daemon.team.service import TeamService
from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig, load
from murmura.node.machine.lifecycle.state import NodeLifecycle
from murmura.node.machine.network import Network
from murmura.node.machine.reachability.punching import Punching
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.run.last_run import keep_last_run, with_stored_run
from murmura.node.stored.team import queueing
from murmura.node.stored.team.entering import with_team_run
from murmura.node.stored.team.queueing import Queue
from murmura.node.stored.team.store import RunSettings, Teams
from murmura.protocols.network.invite import invite_from_text
from murmura.protocols.owner.amendments.amendment import Access
from testkit.node.nodes import invite_of, open_world
from testkit.node.owners import security_table
from testkit.protocols.chains import OWNER, STRANGER

SHARED = f'[data]\nkind = "examples"\npattern = "letters"\nsha256 = "{"0" * 64}"\n'
OWN = '[data]\nkind = "own"\n'
LARGE = SHARED + "[model]\nwidth = 2048\nlayers = 24\n"
FOREIGN_START = SHARED + f'[start]\nrun = "{"a" * 64}"\nstep = 1\nsha256 = "{"b" * 64}"\n'


@pytest.fixture(autouse=True)
def without_data(monkeypatch):
    monkeypatch.setattr(queueing, "check_data", lambda *_: "")


def run_file(world, name, tables=SHARED, owner=OWNER):
    path = world.folder / f"{name}.toml"
    path.write_text(
        f'name = "{name}"\nmode = "collective"\n{tables}{security_table(owner.peer_id)}'
    )
    return path


class Daemon:
    def __init__(self, world, name):
        self.world = world
        self.folder = world.folder / name

    async def start(self, **flags):
        self.stopped = trio.Event()
        self.world.nursery.start_soon(
            self._run, {"state_dir": str(self.folder), "device": "cpu", **flags}
        )
        await trio.sleep(12)
        return self

    async def stop(self):
        self.node.machine.lifecycle.drain("test")
        await self.stopped.wait()

    async def _run(self, flags):
        effective = load(flags, environ={"HOME": str(self.folder)})
        is_restart = False
        while not is_restart or self.node.machine.lifecycle.starts_again:
            with prepared(with_team_run(effective, is_restart=is_restart)) as startup:
                keep_last_run(startup.effective.config, effective.paths, startup.membership.run_id)
                await self._serve(startup)
            is_restart = True
        self.stopped.set()

    async def _serve(self, startup):
        host = self.world.network.join(startup.identity.peer_id)
        network = Network(host=host, directory=self.world.dht.directory(startup.identity))
        lifecycle = NodeLifecycle(isolated_after_s=30, first=startup.membership.first, drain_s=1)
        node = self.node = assemble(startup, lifecycle, network, random.Random(0))
        self.config = node.machine.config
        self.team = TeamService(node)
        await serve_public(node, Punching(node.machine, node.caller))
        lifecycle.started()
        async with trio.open_nursery() as nursery:
            for service in (node.caller, node.joining, self.team):
                await nursery.start(service.run)
            await nursery.start(Crediting(node).run)
            await lifecycle.drain_asked.wait()
            nursery.cancel_scope.cancel()
        self.world.network.crash(host.peer_id)

    def queue(self, name, tables=SHARED, *, now=True, owner=OWNER):
        file = run_file(self.world, name, tables, owner)
        Queue(self.node.machine.paths).add(file, OWNER, share_text=False, now=now)

    async def move_to(self, name, tables=SHARED):
        self.queue(name, tables)
        await trio.sleep(25)
        assert self.node.run.name == name


def in_team(test):
    def run(tmp_path_factory):
        async def main():
            async with open_world(tmp_path_factory.mktemp("t")) as world:
                owner = await Daemon(world, "o").start(
                    run=str(run_file(world, "first")), private=True
                )
                await test(world, owner, invite_of(owner.node))

        trio.run(main, clock=MockClock(autojump_threshold=0))

    return run


@pytest.mark.slow
@in_team
async def test_the_first_invite_leads_to_the_present_run_only_with_its_key(world, owner, invite):
    await owner.move_to("second")
    await owner.move_to("third")
    new = await Daemon(world, "n").start(join=invite, follow=True)
    first = invite_from_text(invite)
    assert new.node.run.name == "third"
    assert new.node.membership.run_key == owner.node.membership.run_key != first.run_key
    assert first.run_key not in Teams(new.node.machine.paths).of_run(first.run).newest.body
    wrong = replace(first, run_key=b"x" * 32).to_text()
    stranger = await Daemon(world, "s").start(join=wrong, follow=True)
    assert stranger.team.status()["number"] == 1


@pytest.mark.slow
@in_team
async def test_a_node_moves_only_while_it_consents(world, owner, invite):
    await owner.move_to("second")
    member = await Daemon(world, "m").start(join=invite)
    assert member.node.membership.spec is None
    assert "--follow" in member.team.status()["warning"]
    await member.stop()
    await member.start(join=invite, follow=True)
    second = invite_of(member.node)
    await member.stop()
    await owner.move_to("third")
    await member.start(join=second, follow=False)
    assert (member.node.run.name, member.team.status()["number"]) == ("second", 3)


@in_team
async def test_new_data_reaches_only_those_that_took_part(world, owner, invite):
    member = await Daemon(world, "m").start(join=invite, follow=True)
    absent = await Daemon(world, "a").start(join=invite, follow=True)
    await absent.stop()
    for name in ("second", "third"):  # the third has the data of the second
        await owner.move_to(name, SHARED.replace("0" * 64, "1" * 64))
        holder = await Daemon(world, f"h-{name}").start(join=invite, follow=True)
        assert holder.team.status()["number"] == 1
        assert "ask the owner for a new invite" in holder.team.status()["warning"]
    await absent.start(join=invite, follow=True)
    invited = await Daemon(world, "i").start(join=invite_of(owner.node))
    for daemon in (member, absent, invited):
        assert (daemon.node.run.name, daemon.team.status()["number"]) == ("third", 3)


@in_team
async def test_a_ban_after_queueing_holds_in_all_later_runs(world, owner, invite):
    member = await Daemon(world, "m").start(join=invite, follow=True)
    banned = await Daemon(world, "b").start(join=invite, follow=True)
    owner.queue("second")
    access = owner.node.allowlist.access = Access(banned=(banned.node.peer_id,))
    await trio.sleep(25)
    await owner.move_to("third")
    direct = await Daemon(world, "d").start(join=invite_of(owner.node))
    for node in (member.node, direct.node):
        assert (node.run.name, node.allowlist.access) == ("third", access)
        assert Store(node.membership.folder, node.run).newest().access == access
    assert banned.team.status()["number"] == 1
    assert "excluded" in banned.team.status()["warning"]


@pytest.mark.slow
@in_team
async def test_a_member_skips_what_does_not_fit_and_takes_the_next(world, owner, invite):
    member = await Daemon(world, "m").start(join=invite, follow=True, memory_max_mb=1000)
    for tables, reason in ((LARGE, "needs at least"), (FOREIGN_START, "not this team's")):
        await owner.move_to("unfit", tables)
        assert reason in member.team.status()["warning"]
        assert not (member.config.host)
        assert not (member.config.train)
    await owner.move_to("small")
    assert (member.node.run.name, member.config.train) == ("small", True)
    assert member.config.memory_max_mb == 1000


@in_team
async def test_own_files_enter_only_the_run_that_the_command_names(world, owner, invite):
    mine = str(world.folder / "diary")
    flags = {"follow": True, "data": mine, "data_folders": [mine], "use_hub_token": True}
    member = await Daemon(world, "m").start(join=invite, **flags)
    await owner.move_to("own", OWN)
    for _ in ("after the move", "after the same command"):
        assert "needs data from this machine" in member.team.status()["warning"]
        assert not (member.config.data)
        assert not (member.config.data_folders)
        assert not (member.config.may_use_hub_token)
        await member.stop()
        await member.start(join=invite, **flags)
    await member.stop()
    await member.start(join=invite_of(owner.node), **flags)
    await member.stop()
    await member.start(join=invite, follow=True)
    assert (member.config.data, member.config.train) == (mine, True)
    await owner.move_to("own-again", OWN)
    assert (member.config.data, member.config.train) == ("", False)


@in_team
async def test_the_queue_waits_and_refuses_mistakes(world, owner, invite):
    for name in ("second", "third"):
        owner.queue(name, now=False)
    for name in ("first", "second"):
        with pytest.raises(ConfigError, match="already"):
            owner.queue(name)
    with pytest.raises(ConfigError, match="owner key"):
        owner.queue("foreign", owner=STRANGER)
    Queue(owner.node.machine.paths).remove("second", OWNER)
    await trio.sleep(10)
    assert (owner.node.run.name, owner.team.status()["queued"]) == ("first", ["third"])
    public = await Daemon(world, "p").start(run=str(run_file(world, "public")), private=False)
    with pytest.raises(ConfigError, match="--share-text"):
        public.queue("later")


@pytest.mark.slow
@in_team
async def test_a_run_can_be_queued_while_the_node_changes_its_run(world, owner, invite):
    paths = owner.node.machine.paths
    before = paths.last_run.read_bytes()
    await owner.move_to("second")
    paths.last_run.write_bytes(before)
    await owner.move_to("third")


@pytest.mark.slow
@in_team
async def test_an_earlier_run_can_be_resumed_by_name_and_removed(world, owner, invite):
    first = owner.node.run.run_id
    await owner.move_to("second")
    owner.queue("third", now=False)
    await owner.stop()
    effective = load({"state_dir": str(owner.folder)}, environ={"HOME": str(owner.folder)})
    resumed = with_team_run(with_stored_run(effective, first), is_restart=False)
    assert resumed.config.run == str(effective.paths.kept_run(first))
    teams = Teams(effective.paths)
    teams.forget(first)
    assert len(Queue(effective.paths).entries) == 1
    teams.forget(owner.node.run.run_id)
    assert not list(teams.folder.iterdir())


def test_settings_of_one_run_return_to_their_defaults():
    for field in fields(RunSettings):
        assert field.default == getattr(NodeConfig(), field.name)


@in_team
async def test_only_the_present_run_holds_the_team_and_its_queue(world, owner, invite):
    teams = Teams(owner.node.machine.paths)
    first = owner.node.run.run_id
    assert not teams.depends_on(first)
    assert not owner.team.has_queue
    owner.queue("third", now=False)
    await trio.sleep(3)
    assert teams.depends_on(first)
    assert owner.team.has_queue
    await owner.move_to("second")
    assert not teams.depends_on(first)
    assert teams.depends_on(owner.node.run.run_id)


@in_team
async def test_an_answer_confirms_a_join_to_a_stored_run_once(world, owner, invite):
    member = await Daemon(world, "m").start(join=invite)
    calls = []
    member.node.membership.on_joined = lambda: calls.append("joined")
    for _ in range(2):
        await member.node.joining.greet(owner.node.peer_id)
    assert calls == ["joined"]


@in_team
async def test_a_follower_sees_the_queue_of_the_node_that_the_owner_chose(world, owner, invite):
    follower = await Daemon(world, "f").start(join=invite, follow=True)
    other = await Daemon(world, "g").start(join=invite_of(follower.node))
    owner.queue("second", now=False)
    await trio.sleep(35)
    assert follower.team.status()["upcoming"] == ["second"]
    replayed = owner.team._queued
    other.team._upcoming._queued = lambda: replayed
    Queue(owner.node.machine.paths).remove("second", OWNER)
    await trio.sleep(45)
    assert follower.team.status()["upcoming"] == []

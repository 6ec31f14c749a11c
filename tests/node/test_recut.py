"""Recuts and slow downloads of a local model's pipeline: whole nodes in memory."""

from __future__ import annotations

import pytest
import trio

from murmura.node.daemon.amendments.service import Amendments
from murmura.node.daemon.handlers.commands import command_table
from murmura.node.errors import NodeError
from murmura.node.machine.host.identity import Identity, verify_signature
from murmura.node.stored.amendments.drafting import Drafter, Request
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.owner.amendments.chain import Signed
from murmura.protocols.owner.amendments.hold import permit_statement
from murmura.swarm.inputs.files.sparse_model import SparseModel
from murmura.swarm.pipeline.monitoring import Monitor
from murmura.swarm.pipeline.reference import train_reference
from murmura.swarm.pipeline.trainer.data import load_dataset
from testkit.node.pretrained_runs import write_run
from testkit.swarm.huggingface.folders import make_folder
from tests.node.pipelines import STEPS
from tests.node.pipelines import cluster as cluster

pytestmark = [pytest.mark.trio, pytest.mark.slow]


def write_owned_run(folder, stages, **config):
    """Return the owner's key."""
    make_folder(folder / "model", num_hidden_layers=3, **config)
    path = write_run(folder, "pipeline", stages=stages, rank=4)
    key = Identity.load_or_create(folder / "owner.key")
    path.write_text(f'{path.read_text()}\n[security]\nowner_key = "{key.peer_id}"\n')
    return key


async def follow_amendments(cluster, nursery):
    for host in cluster.hosts:
        machine = host.node.machine
        for service in machine.pausing, Amendments(host.node):
            nursery.start_soon(machine.services.keep_running, service)
    await trio.sleep(1)


async def recut(host, key, stages=0):
    """Do what `murmura amend --recut` does, and return the new phase."""
    node = host.node
    store = Store(node.membership.folder, node.membership.original)
    chain = store.newest()
    drafter = Drafter(
        store=store,
        chain=chain,
        daemon=lambda method, **params: trio.from_thread.run(command_table(node)[method], params),
        me=node.peer_id,
        members=frozenset(),
        say=print,
        permit=key.sign(permit_statement(chain, node.peer_id)),
    )
    amendment = await trio.to_thread.run_sync(drafter.draft, Request(recut=True, stages=stages))
    store.keep(chain.extended(Signed.of(amendment, key), verify_signature))
    await host.command("amended")
    return amendment.phase


def test_a_new_member_gets_a_stage_of_its_own_and_no_step_is_lost(cluster, monkeypatch):
    key = write_owned_run(cluster.folder, stages=2)
    ask = Monitor.ask

    async def ask_in_vain_when_held(monitor, peers):
        return await ask(monitor, () if monitor._peer.ledger.held else peers)

    async def script():
        owner, _ = await cluster.begin("ab")
        await (await cluster.start("c")).until(lambda status: status["member"])
        async with trio.open_nursery() as nursery:
            await follow_amendments(cluster, nursery)
            with monkeypatch.context() as patch:
                patch.setattr(Monitor, "ask", ask_in_vain_when_held)
                with pytest.raises(NodeError, match="does not answer"):
                    await recut(owner, key, stages=3)
            phase = await recut(owner, key, stages=3)
            assert (phase.step, phase.cut.layers) == (5, (1, 1, 1))
            with trio.fail_after(60):
                for host in cluster.hosts:
                    await host.node.machine.lifecycle.drain_asked.wait()
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
        hosts.extend(phase.cut.hosts)

    async def after_restart():
        for name in "abc":
            await cluster.start(name, amended=True)
        await cluster.train_to(STEPS)
        for host in cluster.hosts:
            assert hosts[host.status()["stage"]] == (host.node.peer_id,)
            assert host.status()["loss"] == pytest.approx(reference.losses[-1], abs=1e-4)

    hosts = []
    run = read_run_file(cluster.folder / "run.toml")
    reference = train_reference(run, load_dataset(run))
    cluster.play(script)
    cluster.hosts.clear()
    cluster.play(after_restart)


def test_a_recut_is_refused_if_nobody_has_the_base_weights_of_an_absent_host(cluster):
    key = write_owned_run(cluster.folder, stages=2, intermediate_size=8192)

    async def script():
        founder = await cluster.start("a")
        owner = await cluster.start("b")
        await cluster.train_to(1)
        cluster.crash(founder)
        await follow_amendments(cluster, cluster.world.nursery)
        with pytest.raises(NodeError, match=r"base weights of stage 0.*--model DIR"):
            await recut(owner, key)
        assert "recut of the stages" not in str(owner.status()["waiting_for"])

    cluster.play(script)


def test_members_rest_for_as_long_as_the_download_of_another_advances(cluster, monkeypatch):
    write_owned_run(cluster.folder, stages=2)

    async def advance_and_stall(model, cut, donors, progress):
        for done in range(10):
            progress(done, 100)
            await trio.sleep(10)
        await trio.sleep_forever()

    monkeypatch.setattr(SparseModel, "fetch_stage", advance_and_stall)

    async def script():
        cluster.last_step = 1
        founder = await cluster.start("a")
        joiner = await cluster.start("b")
        await trio.sleep(90)
        progress = founder.node.training.progress()
        assert progress.resting
        assert f"{joiner.node.peer_id.short} (stage 1)" in progress.waiting_for
        await trio.sleep(150)
        assert not founder.node.training.progress().resting

    cluster.play(script)

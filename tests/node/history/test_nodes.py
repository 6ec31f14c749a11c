"""Contributions and history in every mode: whole nodes on the in-memory network."""

import json
import re
from dataclasses import replace

import pytest
import trio

from murmura.node.commands.cli.entry import run as cli
from murmura.node.daemon.participation.crediting import Crediting, ask_members
from murmura.node.daemon.participation.recording import Recording, history_of
from murmura.node.stored.history.metrics_file import MetricsFile
from murmura.protocols.run.public import CONTRIBUTIONS_REQUEST, STATUS_SERVICE
from testkit.node.collective_runs import finished, play, train, until
from testkit.node.nodes import invite_of
from testkit.node.short_runs import export, write_run
from testkit.patience import PATIENCE_S

pytestmark = pytest.mark.trio

STEPS = 40
TOKENS = STEPS * 4 * 16


async def open_node(world, name, joins=None, **flags):
    flags |= {"join": invite_of(joins)} if joins else {"run": str(world.folder / "run.toml")}
    node = await world.node(name, data=str(world.folder / "text.txt"), threads=1, nice=0, **flags)
    node.machine.config = replace(node.machine.config, name=name)
    await node.joining.run_known.wait()
    await world.nursery.start(node.checkpoints.run)
    for service in (Crediting(node), Recording(node)):
        await world.nursery.start(service.run)
    return node


async def start(world, name, joins=None):
    node = await open_node(world, name, joins)
    return node, await train(world, node)


def figures(table):
    return {row["name"]: (row["accepted"], row["unconfirmed"]) for row in table["contributors"]}


def table_of(node):
    return figures(Crediting(node).status())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["collective", "recipe", "pipeline", "gossip", "moe"])
def test_members_agree_and_keep_their_records(tmp_path, capsys, kind):
    write_run(tmp_path, "collective" if kind == "recipe" else kind, nodes=2, steps=STEPS)
    run, kept = tmp_path / "run.toml", {}
    if kind == "recipe":
        assert cli(["new", str(tmp_path / "text.txt"), "--context", "16"]) == 0
        data = re.compile(r"^\[data\].*?(?=^\[model)", re.DOTALL | re.MULTILINE)
        text = data.sub(data.search(capsys.readouterr().out)[0], run.read_text())
        run.write_text(text.replace("local_steps = 5", 'recipe = "pretraining"'))

    async def first_day(world):
        one, first = await start(world, "one")
        two, second = await start(world, "two", one)
        for service in (first, second):
            await until(service, finished)
        await trio.sleep(8)
        assert table_of(one) == table_of(two)
        for name, witness in (("one", second), ("two", first)):
            # A short gossip run may end before one side's models are accepted.
            was_used = kind not in ("gossip", "moe") or witness.status()["averages"] > 1
            assert bool(table_of(one)[name][0]) == was_used
        kept.update(table=table_of(one), history=history_of(one))
        await first.export(tmp_path / "live", {})
        for service in (first, second):
            await service.drain(4.0)

    play(tmp_path, first_day)
    table = kept["table"]
    assert table.keys() == {"one", "two"}
    assert all(0 < sum(pair) <= TOKENS for pair in table.values())
    if kind in ("recipe", "pipeline"):
        assert sum(map(sum, table.values())) == TOKENS
    assert export(tmp_path, "--also", str(tmp_path / "two")) == 0
    for name in ("live", "offline"):
        assert figures(json.loads((tmp_path / f"{name}.contributions.json").read_text())) == table

    async def second_day(world):
        node = await open_node(world, "one")
        await trio.sleep(2)
        assert table_of(node) == table
        history = history_of(node)
        assert history["step"][-1] == history["validation"][-1][0] == STEPS
        assert history["validation"] == kept["history"]["validation"]
        assert {"one joined", "two joined"} <= {mark["text"] for mark in history["marks"]}

    play(tmp_path, second_day)


def test_a_node_that_stops_right_after_its_last_step_has_recorded_the_final_loss(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("murmura.node.daemon.participation.recording._SAMPLE_EVERY_S", 1e6)
    write_run(tmp_path, "collective", steps=10)

    async def script(world):
        node, training = await start(world, "one")
        await world.nursery.start((recording := Recording(node)).run)
        await until(training, finished)
        await recording.drain(4.0)
        last = MetricsFile(node.membership.folder).read().validation[-1]
        assert (last.step, last.loss) == (10, training.progress().held_out_loss)

    play(tmp_path, script)


def test_a_latecomer_learns_who_trained(tmp_path):
    write_run(tmp_path, "collective", steps=10)

    async def script(world):
        one, first = await start(world, "one")
        await until(first, finished)
        two, second = await start(world, "two", one)
        await until(second, finished)
        await trio.sleep(8)
        assert table_of(two) == table_of(one) == {"one": (0, 10 * 4 * 16)}

    play(tmp_path, script)


def test_a_report_from_another_lineage_is_ignored(tmp_path, monkeypatch):
    write_run(tmp_path, "collective", steps=10)

    async def script(world):
        one, first = await start(world, "one")
        await until(first, finished)
        two, second = await start(world, "two", one)
        await until(second, finished)
        await trio.sleep(8)
        two.ledger.switch_lineage(parted_at=0, step=10)
        assert table_of(two) == {}
        with monkeypatch.context() as patch:
            forked = second.status() | {"fragments": [{"line": "ff" * 4}]}
            patch.setattr(second, "status", lambda: forked)
            await ask_members(two)
            assert two.ledger.entries() == ()
        await trio.sleep(8)
        assert table_of(two) == table_of(one)

    play(tmp_path, script)


def test_a_private_run_sends_its_table_only_to_members_that_ask(tmp_path):
    write_run(tmp_path, "collective")

    async def script(world):
        one = await open_node(world, "one", private=True)
        two = await open_node(world, "two", one)
        outsider = await open_node(world, "outsider")
        await outsider.machine.host.connect(one.machine.host.addresses()[0])
        for node, request, is_sent in (
            (two, CONTRIBUTIONS_REQUEST, True),
            (two, {}, False),
            (outsider, CONTRIBUTIONS_REQUEST, False),
        ):
            answer = await node.caller.call(
                one.peer_id, STATUS_SERVICE, request, deadline_s=PATIENCE_S
            )
            assert ("contributions" in answer.message) == is_sent

    play(tmp_path, script)

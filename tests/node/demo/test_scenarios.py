"""Scenarios with two swarms attribute each result to the right one."""

from unittest import mock

import pytest

from murmura.node.commands.demo import runner
from murmura.node.commands.demo.result import Options
from murmura.node.commands.demo.scenarios.collective import attacked
from murmura.node.commands.demo.scenarios.moe import scenario as moe
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.paths import Paths


@pytest.mark.parametrize(
    ("module", "disturbed", "expected"),
    [
        (moe, "kill", {"loss_undisturbed": 1.0, "one_process_by_rate": [[2.0, 3.0]]}),
        (attacked, "attacked", {"loss_clean": 1.0, "attackers_banned": 1, "honest_banned": 0}),
    ],
)
def test_the_result_is_that_of_the_disturbed_swarm(
    module, disturbed, expected, tmp_path, monkeypatch
):
    def train(swarm, folder, screen):
        names = ["n1", "n2", "n3", "n4", "n5", "n6", "a1"]
        nodes = [swarm.cluster_type.SNAPSHOT(name=n, peer_id=n, role="", fate="up") for n in names]
        swarm.on_done(mock.Mock(ask=lambda name, method: {"bans": [{"peer_id": "a1"}]}))
        model = folder / swarm.name
        model.write_text("2" if swarm.name == disturbed else "1")
        cluster = swarm.cluster_type(nodes)
        return runner.Outcome(cluster=cluster, models=[model], training_s=1, failures=[swarm.name])

    def compared(name, run_file, models, screen, **options):
        losses = [float(model.read_text()) for model in models]
        return {"losses": losses, "loss": 3.0, "by_rate": [[2.0, 3.0]]}

    monkeypatch.setattr(runner, "train", train)
    monkeypatch.setattr(module, "compared", compared)
    result = module.run(Options(attackers=3), tmp_path, mock.Mock(), model=tmp_path / "model")
    assert {key: result.figures[key] for key in expected} == expected
    assert result.figures["loss"] == float((tmp_path / "model").read_text()) == 2.0
    assert disturbed in result.wrong


def test_both_moe_swarms_have_the_same_identities_and_so_the_same_batches(tmp_path, monkeypatch):
    peers = []

    def start_nodes(watch, run_file, count):
        for number in range(1, count + 1):
            (state := watch.folder / f"n{number}").mkdir(exist_ok=True)
            peers.append(Identity.load_or_create(Paths(state, state).identity).peer_id)

    monkeypatch.setattr(moe, "start_nodes", start_nodes)
    for swarm in moe.MoeDemo(Options(), tmp_path, mock.Mock()).swarms():
        (folder := tmp_path / swarm.name).mkdir()
        swarm.start(mock.MagicMock(folder=folder))
    assert len(set(peers)) == moe.NODES
    assert peers[: moe.NODES] == peers[moe.NODES :]

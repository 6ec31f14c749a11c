"""What every outer method must do, among real peers in virtual time."""

import random
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.models.state_calls import STATE_SERVICE
from murmura.swarm.collective import methods
from murmura.swarm.collective.methods import method_named
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.runtime.averaging.codecs import CODECS, codec_of_means, decode_untrusted
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.whole_model.own_model import OwnModel
from murmura.swarm.whole_model.own_note import OwnNote
from testkit.attacks.defended import EARLIER, assert_one_model, attacked
from testkit.attacks.malicious import ATTACKS
from testkit.attacks.small_run import small_run
from testkit.swarm.collective.replicas import born
from testkit.swarm.example_methods import load_example
from testkit.virtual.swarm import Machine, simulate
from tests.swarm.collective.methods import FIRST_ORDER, LEARNED, ONE_BYTE, SLOWLY_LEARNED, Median

pytestmark = pytest.mark.trio


first_order = pytest.mark.parametrize("run", FIRST_ORDER, indirect=True)


@pytest.fixture(params=[*FIRST_ORDER, "one_byte"])
def run(request):
    table = replace(EARLIER.table, method=request.param, peers_to_start=3, early_share=0.25)
    if table.is_zeroth_order:
        return replace(ONE_BYTE, table=table)
    return replace(EARLIER, table=table, model=replace(EARLIER.model, width=128))


def learned(run):
    return SLOWLY_LEARNED if run.table.is_zeroth_order else LEARNED


def own_part(replica):
    own = OwnModel(None, "own", steps=100, unix_s=float, extra=replica.outer.private())
    return own.part(replica.learner, OwnNote())


@pytest.mark.sampled
def test_peers_that_join_late_or_resume_after_a_kill_end_with_the_same_weights(run):
    async def script(swarm):
        first, _, killed = await swarm.add(dict.fromkeys(range(3), Machine()))
        await swarm.until(lambda: first.peer.core.state.step == 22)
        outer, own = killed.replica.whole()[1], own_part(killed.replica).snapshot()[1]
        swarm.kill(killed)

        def restore(replica):
            replica.load(outer, killed.replica.histories)
            own_part(replica).load(own)
            replica.step = killed.replica.step
            torch.testing.assert_close(replica.outer.private(), killed.replica.outer.private())

        await swarm.until(lambda: first.peer.core.state.step >= 37)
        (resumed,) = await swarm.add({2: Machine(restore=restore)})
        await swarm.until(lambda: first.peer.core.state.step >= 62)
        await swarm.add({3: Machine()})
        await swarm.finish(swarm.nodes)
        assert len(first.peer.last_group) == 4
        assert resumed.peer.sync.replay.rounds_replayed >= 3
        assert STATE_SERVICE not in resumed.peer._caller.statistics().services
        assert_one_model(swarm.nodes, learned(run))

    simulate(run, script)


@pytest.mark.sampled
@first_order  # test_one_byte.py has the attacks on a method without sums
@pytest.mark.parametrize("attack", ["scaled", "false_sums"])
def test_the_default_defences_hold(run, attack):
    nodes, attackers, named = attacked(run, ATTACKS[attack], honest=2)
    assert named == attackers
    assert_one_model(nodes, LEARNED)


@first_order
@pytest.mark.slow
def test_compression_is_not_taken_for_an_attack(run, tmp_path):
    nodes, _, named = attacked(
        small_run(tmp_path, method=run.table.method), ATTACKS["scaled"], honest=8, malicious=0
    )
    assert not named
    assert not any(node.peer.defence.rejected for node in nodes)


@first_order
def test_private_state_changes_only_when_a_round_counts(run):
    replica = Replica(born().learner, run.table)
    replica.train(0)
    missed = replica.propose(0).clone()
    assert not any(vector.any() for vector in replica.outer.private().values())
    assert torch.equal(replica.propose(0), missed)
    replica.apply(0, missed, History(version=1), overlapped=False, last=False)
    assert all(vector.any() for vector in replica.outer.private().values())


@first_order
def test_a_peer_alone_loses_nothing_to_compression(run):
    replica = Replica(born().learner, run.table)
    replica.train(0)
    trained = replica.learner.flat.clone()
    replica.apply(
        0, replica.propose(0, alone=True), History(version=1), overlapped=False, last=True
    )
    torch.testing.assert_close(replica.outer.parameters, trained)


@pytest.mark.parametrize("members", [1, 3, 64])
def test_a_damaged_payload_is_refused_or_decodes_to_finite_values(run, members):
    codec = method_named(run.table.method).codec or CODECS[run.table.codec]
    codec, rng = codec_of_means(codec, members) if members > 1 else codec, random.Random(0)
    for _ in range(50):
        elements = rng.choice((1, 255, 4096, 5000))
        sent = codec.encode(torch.arange(elements).sin())
        assert decode_untrusted(codec, sent, elements).shape == (elements,)
        with pytest.raises(RemoteProtocolError):
            decode_untrusted(codec, sent, elements + 4096)
        damaged = [WireTensor(tensor.spec, memoryview(bytearray(tensor.data))) for tensor in sent]
        for tensor in damaged:
            tensor.data[rng.randrange(len(tensor.data))] = rng.choice((0, 127, 255))
        try:
            assert decode_untrusted(codec, damaged, elements).isfinite().all()
        except RemoteProtocolError:
            continue


def test_installed_methods_are_found_and_missing_ones_are_named(tmp_path, monkeypatch):
    (info := tmp_path / "plugin-1.dist-info").mkdir()
    (info / "METADATA").write_text("Name: plugin\nVersion: 1\n")
    points = "[murmura.methods]\nmine = tests.swarm.collective.test_method_contract:Median\nbroken = no_such:Method\n"
    (info / "entry_points.txt").write_text(points)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(methods, "_METHODS", dict(methods._METHODS))
    assert method_named("mine") is Median
    with pytest.raises(DataError, match="cannot be loaded: No module"):
        method_named("broken")
    with pytest.raises(DataError, match="not installed here; available: broken, diloco"):
        method_named("os:system")
    with pytest.raises(ValueError, match="exists already"):
        methods.register_method("diloco", Median)


def test_the_package_of_examples_has_an_entry_point_for_each():
    package = Path(__file__).parents[3] / "examples/methods"
    project = tomllib.loads((package / "pyproject.toml").read_text())["project"]
    points = project["entry-points"][methods.ENTRY_POINT_GROUP]
    assert {f"{name}_method" for name in points} == {path.stem for path in package.glob("*.py")}
    for name, target in points.items():
        module, attribute = target.split(":")
        assert load_example(module)[attribute] is method_named(name)

"""The settings of a machine that has a node per device."""

import pytest

from murmura.node.daemon.assembly.startup import prepared
from murmura.node.daemon.devices.process import environment_for
from murmura.node.machine.host import gpu_memory
from murmura.node.machine.host.config import load
from murmura.node.stored.run.siblings import read_siblings
from tests.devices.runs import write_run


@pytest.fixture
def start(tmp_path_factory):
    folder = tmp_path_factory.mktemp("d")

    def start(mode="pipeline", **flags):
        flags |= {"run": str(write_run(folder, mode, peers=2)), "state_dir": str(folder / "s")}
        with prepared(load(flags, environ={"HOME": str(folder)})) as startup:
            return startup

    return start


def test_each_working_gpu_gets_a_node_and_a_share_of_the_limits(start, monkeypatch):
    one_answer = [dict.fromkeys(("cuda:1", "cuda:3"), gpu_memory.Reading(1 << 34))]
    monkeypatch.setattr(gpu_memory, "_query", lambda _: one_answer.pop())
    monkeypatch.setattr(gpu_memory, "_first_readings", {})
    limits = {"threads": 6, "memory_max_mb": 1000, "upload_mbit_s": 20.0, "nice": 0}
    startup = start(device="all", name="attic", listen=["/ip4/127.0.0.1/tcp/4001"], **limits)
    (sibling,) = startup.division.siblings
    inherited = {"MURMURA_HTTP_LISTEN": "9000", "NOTIFY_SOCKET": "@a", "HF_HOME": "/hub"}
    environ = environment_for(sibling.settings, inherited)
    assert environ.keys() & inherited.keys() == {"HF_HOME"}
    first, second = startup.effective.config, load(environ=environ).config
    for config in first, second:
        assert [getattr(config, key) for key in limits] == [3, 500, 10.0, 0]
    assert (first.device, second.device, startup.whole_config.device) == ("cuda:1", "cuda:3", "all")
    assert (second.name, second.listen) == ("attic-1", ("/ip4/127.0.0.1/tcp/0",))
    for paths in startup.effective.paths, sibling.paths:
        folder = paths.run_dir(startup.membership.run_id)
        assert read_siblings(folder) == (startup.identity.peer_id, sibling.peer)


def test_further_nodes_keep_their_state_until_the_run_is_restarted(start):
    first, again, reset = (start(device="cpu,cpu", new_swarm=new) for new in (False, False, True))
    assert first.division.siblings == again.division.siblings != reset.division.siblings
    assert list(reset.membership.folder.glob("devices-given-up/1/identity.key"))


def test_whole_models_and_nodes_that_host_nothing_stay_one_node(start):
    assert start("collective", device="cpu,cpu").division is None
    assert start(device="cpu,cpu", host=False).division is None


def test_a_further_node_inherits_the_chosen_transport():
    chosen = {"MURMURA_P2PD": "/opt/p2pd"}
    environ = environment_for({}, chosen)
    assert environ.items() >= chosen.items()
    assert load(environ=environ | {"HOME": "/nowhere"}).config.device == "auto"

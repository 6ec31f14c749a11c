"""Downloads from the Hub obey a node's download rate and monthly allowance."""

from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from murmura.node.commands.cli.entry import run as cli
from murmura.node.daemon.files.sharing import shard_exchange
from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.lifecycle.allowance import Allowance
from murmura.node.machine.lifecycle.hub_limits import node_client, startup_meter
from murmura.protocols.errors import DataError
from murmura.protocols.run import ShardsSpec
from murmura.protocols.run.files import NamedFile
from murmura.swarm.inputs.hub.cache import fetch_file
from murmura.swarm.inputs.hub.client import HubClient
from murmura.swarm.inputs.hub.errors import HubError
from murmura.swarm.inputs.hub.repository import HubRepository
from murmura.swarm.inputs.huggingface.hub import download, find_fetched, name_of
from murmura.swarm.runtime.calls import Rates
from testkit.fakes.local_hub import COMMIT, MODEL, NAME
from testkit.node.nodes import open_world


def read(client):
    repository = HubRepository("model", MODEL, COMMIT, client=client)
    return b"".join(repository.blocks("model.safetensors", range(10**9)))


def counted_bytes(state_dir):
    allowance = Allowance(1, state_dir, Rates())
    allowance.count(unix_s())
    return allowance.status()["month_bytes"]


def test_the_hub_and_peers_share_the_download_rate(hub, weights):
    async def main():
        rates = Rates(download_bytes_per_s=250_000)
        client = node_client(NodeConfig(download_mbit_s=2.0), rates)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(rates.receiving, 1_000_000)
            assert await trio.to_thread.run_sync(read, client) == weights
        assert trio.current_time() == pytest.approx(16, abs=0.5)
        assert (rates.received_bytes, rates.heard_s) == (1_000_000, 0), "the Hub is not a peer"

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_a_download_ends_with_the_allowance_and_works_next_month(hub, weights, tmp_path):
    async def main():
        allowance = Allowance(0.004, tmp_path, rates := Rates())
        client = node_client(NodeConfig(traffic_gb_month=0.004), rates)
        await rates.sending(3_000_000)
        assert not allowance.count(0)
        for _ in range(2):
            with pytest.raises(HubError, match="allowance"):
                await trio.to_thread.run_sync(read, client)
        assert len(hub.downloads) == 1
        assert allowance.count(0)
        assert allowance.status()["month_bytes"] == pytest.approx(4e6, abs=1 << 16)
        assert not allowance.count(40 * 86_400)
        assert await trio.to_thread.run_sync(read, client) == weights

    trio.run(main)


def test_an_assembled_node_meters_its_shards(tmp_path, serve):
    (corpus := tmp_path / "corpus").mkdir()
    size = (corpus / "a.jsonl").write_text('{"text": "Ahoy"}\n' * 100)
    serve(corpus)
    data = ShardsSpec(
        kind="shards",
        sha256="0" * 64,
        hub=NAME,
        revision=COMMIT,
        tokens_per_mb={"jsonl": 1},
        training_tokens=1,
    )

    async def main():
        async with open_world(tmp_path) as world:
            node = await world.node(run=world.run_file(), traffic_gb_month=1.0)
            dataset = shard_exchange(node.transfers, data).sources.hub
            await trio.to_thread.run_sync(
                dataset.download, NamedFile("a.jsonl", size, ""), tmp_path / "shard", print
            )
            assert node.machine.rates.hub_bytes == size

    trio.run(main)


def test_a_named_model_is_paced_resumed_and_then_found_in_the_cache(hub, clock, weights, tmp_path):
    def fetch(month_gb):
        config = NodeConfig(download_mbit_s=8.0, traffic_gb_month=month_gb)
        with startup_meter(config, tmp_path / "state") as meter:
            return download(MODEL, client=HubClient(meter=meter))

    with pytest.raises(DataError, match="allowance"):
        fetch(0.0011)
    folder = fetch(1.0)
    assert (folder / "model.safetensors").read_bytes() == weights
    assert not (folder / "modeling.py").exists()
    assert counted_bytes(tmp_path / "state") == pytest.approx(3e6, rel=0.03)
    assert clock.monotonic() == pytest.approx(3, rel=0.03)
    assert name_of(folder) == MODEL
    assert fetch(0.0011) == find_fetched(MODEL) == folder


@pytest.mark.parametrize(
    "words", [[NAME], [NAME, "--run", "run.toml"], ["a.txt", "--model", MODEL]]
)
def test_the_run_command_meters_what_the_operator_names(
    tmp_path, serve, monkeypatch, capsys, words
):
    monkeypatch.chdir(tmp_path)
    Path("run.toml").touch()
    Path("source").mkdir()
    for name in ("config.json", "tokenizer.json") if MODEL in words else ("train.txt",):
        Path("source", name).write_bytes(b"Ahoy\n" * 400_000)
    serve(tmp_path / "source", kind="model" if MODEL in words else "dataset")
    assert cli(["run", *words, "--state-dir", "state", "--traffic-gb-month", "0.001"]) != 0
    assert "allowance is used up" in capsys.readouterr().err
    assert counted_bytes(Path("state")) == pytest.approx(1e6, abs=1 << 16)


@pytest.mark.parametrize(
    ("file", "problem"),
    [
        (NamedFile("config.json", 2, "0" * 64), "published size and hash"),
        (NamedFile("config.json", 3, ""), "published size and hash"),
        (NamedFile("../config.json", 2, ""), "invalid path"),
    ],
)
def test_a_wrong_file_does_not_enter_the_cache(hub, tmp_path, file, problem):
    client = HubClient(meter=lambda byte_count: True)
    with pytest.raises(HubError, match=problem):
        fetch_file(HubRepository("model", MODEL, COMMIT, client=client), file)
    assert not list((tmp_path / "hub-cache").rglob("config.json"))

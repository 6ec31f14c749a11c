"""A node without a model serves what members need from it."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path
from unittest import mock

import pytest
import trio

from murmura.node.daemon.files.sharing import shard_exchange
from murmura.node.daemon.monitoring.disclosure import stop_warning
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.shards import directory
from murmura.swarm.inputs.data.shards.fingerprints import (
    difference,
    fingerprints,
    fingerprints_name,
)
from murmura.swarm.inputs.files.fetching import FileFetcher
from murmura.swarm.runtime.hosting.compute import ComputeThread
from testkit.node.collective_runs import play
from testkit.node.nodes import invite_of
from testkit.swarm.data.shards.corpora import listed, new_run, write_corpus, write_tokenizer
from tests.node.files.members import join, served, start
from tests.node.security.worlds import LIAR, contradiction, listen, until_banned
from tests.node.text_runs import write_run

HELPER = {"train": False, "host": False}


@pytest.fixture(scope="module")
def sharded(tmp_path_factory):
    """Returns the arguments of a founder."""
    folder = tmp_path_factory.mktemp("sharded")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MURMURA_STATE_DIR", str(folder / "state"))
        text, _ = new_run(write_corpus(folder / "corpus", 3), write_tokenizer(folder / "tokenizer"))
    (folder / "run.toml").write_text(text)
    return {"run": str(folder / "run.toml"), "place": folder / "corpus"}


@pytest.mark.parametrize("flags", [{}, HELPER, HELPER | {"paused": False}])
def test_the_text_is_served_without_training(tmp_path, flags):
    async def script(world):
        node = await start(world, run=write_run(tmp_path), private=True, **flags)
        await served(node, node.run.data.sha256)
        assert not node.machine.pausing.training_begun

    play(tmp_path, script)


def test_the_text_is_served_again_after_its_copy_was_deleted(tmp_path):
    async def script(world):
        node = await start(world, run=write_run(tmp_path), private=True)
        await served(node, node.run.data.sha256)
        (node.membership.folder / "own-text").unlink()
        await served(node, node.run.data.sha256)
        assert (node.membership.folder / "own-text").exists()

    play(tmp_path, script)


@pytest.mark.parametrize("private", [False, True])
def test_no_text_is_served_without_its_operators_consent(tmp_path, private):
    """The helper could read the path that the run names, but has not been allowed to."""

    async def script(world):
        founder = await start(world, run=write_run(tmp_path), private=private)
        helper = await start(world, join=invite_of(founder), **HELPER)
        await helper.joining.run_known.wait()
        if private:
            await served(founder, founder.run.data.sha256)
        await trio.sleep(2)
        assert (len(founder.transfers.given), len(helper.transfers.given)) == (int(private), 0)

    play(tmp_path, script)


def test_a_helper_pauses_without_a_restart(tmp_path):
    async def script(world):
        node = await start(world, run=write_run(tmp_path), paused=False, **HELPER)
        while node.machine.lifecycle.snapshot.state != "serving":  # noqa: ASYNC110 - there is no event
            await trio.sleep(0.05)
        node.machine.pausing.pause(None)
        assert (node.machine.lifecycle.snapshot.state, node.progress().role) == ("paused", "helps")
        node.machine.pausing.resume()
        assert node.machine.lifecycle.snapshot.state == "serving"

    play(tmp_path, script)


def test_a_paused_node_bans_on_evidence(tmp_path):
    async def script(world):
        write_run(tmp_path)
        text = (tmp_path / "run.toml").read_text() + "[security]\nverify = true\n"
        text += '[collective]\naggregate = "clip"\nlocal_steps = 3\n'
        founder = await world.node(run=world.run_file(text))
        listen(world, founder).found(contradiction(founder))
        await until_banned(await start(world, join=invite_of(founder)), LIAR.peer_id)

    play(tmp_path, script)


@pytest.mark.slow
@pytest.mark.parametrize("flags", [{}, HELPER | {"private": False, "share_text": True}])
def test_shards_are_served_during_a_pause_and_their_donor_is_named(tmp_path, sharded, flags):
    async def script(world):
        founder = await start(world, **sharded, **flags)
        assert not stop_warning(founder)
        member = await join(world, founder)
        member.names.known[founder.peer_id] = "ada"
        exchange = shard_exchange(member.transfers, member.run.data)
        await served(founder, founder.run.data.sha256)
        await served(founder, founder.run.model.sha256)
        founder.machine.lifecycle.peers_counted(1)
        with mock.patch.object(Path, "stat", side_effect=OSError(errno.ESTALE, "Stale handle")):
            assert "serves the run's shards" in stop_warning(founder)
        assert not stop_warning(member)
        async with ComputeThread("hashing") as hashing:
            fetcher = FileFetcher(member.caller, hashing)
            first, second, _ = await exchange.shard_list(fetcher)
            await exchange.download(fetcher, first, tmp_path / "got")
            assert (tmp_path / "got").read_bytes() == (sharded["place"] / first.name).read_bytes()
            await member.machine.host.disconnect(founder.peer_id)
            with pytest.raises(DataError, match=r"last came from ada \(not connected\)") as raised:
                await exchange.download(fetcher, second, tmp_path / "got")
        assert ("--share-text" in str(raised.value)) == ("share_text" in flags)

    play(tmp_path, script)


@pytest.mark.slow
def test_a_damaged_file_is_named_and_its_repair_is_noticed(tmp_path, sharded, monkeypatch):
    copy = shutil.copytree(sharded["place"], tmp_path / "copy")
    path = copy / "part-1.jsonl"
    path.write_bytes(path.read_bytes().replace(b"1", b"2"))
    shutil.copystat(sharded["place"] / path.name, path)
    read, sha256_of = [], directory.sha256_of
    monkeypatch.setattr(directory, "sha256_of", lambda file: read.append(file) or sha256_of(file))

    async def script(world):
        founder = await start(world, **sharded, private=False)  # so it serves no shards
        member = await join(world, founder)
        member.transfers.data_place = str(copy)
        exchange = shard_exchange(member.transfers, member.run.data)
        await served(founder, fingerprints_name(founder.run.data.sha256))
        async with ComputeThread("hashing") as hashing:
            fetcher = FileFetcher(member.caller, hashing)
            with pytest.raises(DataError, match=r", part-1.jsonl is damaged"):
                await exchange.shard_list(fetcher)
            read.clear()
            shutil.copy2(sharded["place"] / path.name, path)
            shards = await exchange.shard_list(fetcher)
            assert read == [path]
            with pytest.raises(DataError, match="no member serves it"):
                await exchange.download(fetcher, shards[0], tmp_path / "got")

    play(tmp_path, script)


def test_fingerprints_show_what_a_copy_lacks_or_has_in_excess():
    shards = listed([1] * 7)
    known = fingerprints(shards[:2], "run")
    assert not difference(shards[:2], "run", known)
    assert difference(shards[:1], "run", known) == "the copy lacks 1 shard"
    assert difference(shards, "run", known).startswith("2.jsonl, 3.jsonl, 4.jsonl and 2 more are")

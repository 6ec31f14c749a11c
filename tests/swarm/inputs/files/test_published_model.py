"""Downloading one stage of a Hub model, whose published hashes cover only whole files."""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from dataclasses import replace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import load_file, save_file

from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.files import digest_of
from murmura.protocols.schema import SchemaError
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.files.chunk_sources import HubSource, MemberSource
from murmura.swarm.inputs.files.giving import GivenFiles
from murmura.swarm.inputs.files.hub_model import HubModel
from murmura.swarm.inputs.files.manifests import describe
from murmura.swarm.inputs.files.published_model import PublishedModel
from murmura.swarm.inputs.model_files.folder import (
    PARTIAL_LIST,
    files_in,
    weight_files,
    weights_named_by,
)
from murmura.swarm.runtime.state.chunks import FetchError
from testkit.fakes.local_hub import COMMIT, MODEL
from tests.swarm.inputs.data.shards.conftest import serve as serve
from tests.swarm.inputs.files.file_peers import play
from tests.swarm.inputs.files.sparse_models import CUTS, MB, TENSORS, small_files

pytestmark = pytest.mark.trio

INDEX = "model.safetensors.index.json"
EMBEDDING = "model.embed_tokens.weight"


@pytest.fixture
def hub(tmp_path, serve):
    save_file(TENSORS, small_files(tmp_path / "source") / "model.safetensors")
    return serve(tmp_path / "source", kind="model")


class Member:
    """A new one with the same name is that member after a restart."""

    def __init__(self, here, name, *, token=False, bytes_max=20 * MB):
        source = here.folder / "source"
        self.here = here
        self.folder = here.folder / name
        small = shutil.ignore_patterns("*.safetensors")
        shutil.copytree(source, self.folder, ignore=small, dirs_exist_ok=True)
        (self.folder / PARTIAL_LIST).touch()
        self.given = GivenFiles()
        self.hub = HubSource(HubModel.at(MODEL, COMMIT, uses_token=token))
        self.progress = []
        self.model = PublishedModel(
            self.folder,
            files_in(source, 2),
            hub=self.hub,
            members=MemberSource(here.fetcher._caller, here.fetcher._codec),
            given=self.given,
            bytes_max=bytes_max,
        )

    async def host(self, stage, *donors):
        await self.model.open(donors)
        await self.model.fetch_stage(CUTS[stage], donors, lambda *told: self.progress.append(told))
        name = f"model.layers.{stage}.weight"
        assert torch.equal(self.tensors()[name], TENSORS[name])
        return await self.here.donor(self.given.answer, b"-")

    def tensors(self):
        files = weight_files(self.folder, partial=True)
        return {name: tensor for file in files for name, tensor in load_file(file).items()}

    def disk_mb(self):
        return sum(512 * file.stat().st_blocks for file in self.folder.iterdir()) // MB


def sent_mb(hub):
    total = sum(download.byte_count for download in hub.downloads)
    hub.downloads.clear()
    return total // MB


def damage(path, offset):
    """Keep the modification time, so that `files_in` still returns the original hash."""
    before = path.stat()
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(b"damage")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def test_a_single_file_is_read_whole_once_and_then_in_parts(tmp_path, hub):
    async def script(here):
        member = Member(here, "a")
        await member.host(1)
        assert not any(download.has_token for download in hub.downloads)
        assert (sent_mb(hub), member.disk_mb()) == (12, 6)
        assert member.progress[0][0] < member.progress[-1][0] == member.progress[-1][1]
        await Member(here, "a").host(0)
        assert sent_mb(hub) == 3
        for offset, cost_mb in (6 * MB, 1), (20, 12):
            damage(member.folder / "model.safetensors.sparse", offset)
            await Member(here, "a").host(1)
            assert sent_mb(hub) == cost_mb
        await member.model.complete([], lambda *told: None)
        assert files_in(member.folder) == files_in(tmp_path / "source")

    play(tmp_path, script)


def test_only_a_stages_shards_are_fetched_and_the_last_gets_a_tied_embedding(tmp_path, serve):
    source = small_files(tmp_path / "source")
    tensors = TENSORS | {EMBEDDING: torch.ones(9)}
    index = {name: f"shard{number}.safetensors" for number, name in enumerate(tensors)}
    for name, shard in index.items():
        save_file({name: tensors[name]}, source / shard)
    (source / INDEX).write_text(json.dumps({"weight_map": index}))
    hub = serve(source, kind="model")

    async def script(here):
        for stage in range(3):
            member = Member(here, str(stage))
            await member.host(stage)
            assert sent_mb(hub) == 4
            assert (EMBEDDING in member.tensors()) == (stage != 1)

    play(tmp_path, script)


@pytest.mark.slow
def test_a_download_resumes_after_a_restart_and_from_members(tmp_path, hub):
    async def script(here):
        members = [Member(here, str(stage)) for stage in range(3)]
        donors = [await member.host(stage) for stage, member in enumerate(members)]
        for _ in range(2):
            hub.bytes_left = 4 * MB + 7
            late = Member(here, "late")
            with pytest.raises(FetchError):
                await late.host(1)
            assert not late.tensors()
            assert not late.given
        hub.is_down = True
        await late.host(1, *donors)
        assert sum(member.given.bytes_given for member in members) // MB == 4
        await late.host(2, donors[2])  # its layers change, and the others are gone

    play(tmp_path, script)


def test_a_member_with_a_token_passes_on_what_nobody_stores(tmp_path, hub):
    hub.is_gated = True

    async def script(here):
        founder = Member(here, "founder", token=True)
        await founder.model.relay(files_in(tmp_path / "source")[1].sha256)
        guest = Member(here, "guest")
        await guest.host(2, await here.donor(founder.given.answer, b"-"))
        assert "gated" in guest.hub.problem
        assert founder.disk_mb() == 0
        assert len(hub.downloads) == 2, "one request for the hashes, and one for all chunks"

    play(tmp_path, script)


@pytest.mark.slow
@pytest.mark.guard
def test_wrong_bytes_are_never_kept_even_outside_the_stage(tmp_path, hub):
    async def script(here):
        honest = [await Member(here, str(stage)).host(stage) for stage in range(3)]
        path = tmp_path / "source/model.safetensors"
        damage(path, 11 * MB)
        false = GivenFiles()
        with path.open("rb") as file:
            false.offer_sparse(path, describe(file, files_in(path.parent)[1].sha256)[0])
        donors = [await here.donor(false.answer, b"-"), *honest]
        member = Member(here, "a")
        with pytest.raises(FetchError, match="published hash"):
            await member.host(0, *donors)
        assert "published hash" in member.hub.problem
        assert member.disk_mb() == 0
        await member.host(0, *donors)
        with pytest.raises(FetchError):
            await member.host(2)
        with pytest.raises(FetchError):
            await Member(here, "a").host(2)

    play(tmp_path, script)


def test_the_download_limit_offline_mode_and_the_cache(tmp_path, hub, monkeypatch):
    async def script(here):
        limited = Member(here, "a", bytes_max=8 * MB)
        with pytest.raises(DataError, match="fetch-max-mb"):
            await limited.host(0)
        await limited.model.relay(files_in(tmp_path / "source")[1].sha256)
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        snapshot = tmp_path / "hub-cache/models--local--model/snapshots" / COMMIT
        shutil.copytree(tmp_path / "source", snapshot)
        with pytest.raises(FetchError):
            await Member(here, "a").host(0)
        await Member(here, "a", token=True).host(0)
        assert not hub.downloads

    play(tmp_path, script)


def test_an_outline_has_the_hash_of_the_model_and_none_of_its_weights(tmp_path, hub):
    folder = small_files(tmp_path / "outline")
    model = HubModel.at(MODEL, "", uses_token=False).pinned()
    with pytest.raises(DataError, match="not the model of this run"):
        model.write_outline(folder, sha256="0" * 64)
    model.write_outline(folder, sha256=digest_of(files_in(tmp_path / "source", 2)))
    assert load_file(weight_files(folder, partial=True)[0]).keys() == TENSORS.keys()
    assert sum(download.byte_count for download in hub.downloads) < 1000


def test_a_run_names_a_repository_and_a_commit_but_no_address():
    sizes = {"parameters": 1, "layers": 1, "width": 1, "vocabulary": 2}
    model = HuggingFaceSpec(
        kind="huggingface", sha256="0" * 64, files=2, hub=MODEL, revision=COMMIT, **sizes
    )
    for name in "http://127.0.0.1/a", "../a", "a/..", "a/b/c", "a/b?c", "a@b/c", "a/b\n", "":
        with pytest.raises(SchemaError, match="hub"):
            replace(model, hub=name)
    for revision in "", "main", "../" * 13 + "a":
        with pytest.raises(SchemaError, match="revision"):
            replace(model, revision=revision)


def test_any_index_names_only_shards_of_the_repository(tmp_path):
    present = [INDEX, "a.safetensors", "../b.safetensors", "config.json"]
    values = st.sampled_from(present) | st.text("a./", max_size=4) | st.none() | st.integers()

    @settings(derandomize=True, max_examples=40, deadline=None)
    @given(values | st.dictionaries(st.sampled_from("ab"), values, max_size=2))
    def check(index):
        (tmp_path / INDEX).write_text(json.dumps({"weight_map": index}))
        with suppress(DataError):
            assert set(weights_named_by(tmp_path, present)) <= {"a.safetensors"}

    check()

"""Where the members of a run on a whole Hub model get it from."""

from __future__ import annotations

import shutil

import pytest

pytest.importorskip("peft", reason="the extra `huggingface` is not installed")

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.run_file import create_run_file
from murmura.node.stored.run_file.reading import read_run_file
from testkit.fakes.local_hub import COMMIT, MODEL
from testkit.node.collective_runs import play, train, until
from testkit.node.hub_models import cache, write_sharded
from testkit.node.nodes import invite_of
from testkit.swarm.data.corpus.runs import faq, write_rows
from testkit.swarm.huggingface.published import update_json
from tests.swarm.inputs.data.shards.conftest import serve as serve

pytestmark = pytest.mark.slow


@pytest.fixture
def hub(tmp_path, serve):
    served = serve(write_sharded(tmp_path / "model"), kind="model")
    cache(tmp_path)
    return served


def new_run(folder, model=MODEL, mode=""):
    write_rows(folder / "faq.jsonl", faq(20))
    said = []
    choices = Choices(model=model, rank=4, passes=2, mode=mode)
    (folder / "run.toml").write_text(
        create_run_file(str(folder / "faq.jsonl"), choices, said.append)
    )
    return read_run_file(folder / "run.toml"), "\n".join(said)


@pytest.mark.parametrize("mode", ["collective", "gossip"])
def test_new_names_a_public_model_and_keeps_the_cached_copy(tmp_path, hub, mode):
    run, said = new_run(tmp_path, mode=mode)
    assert run.model.published == (MODEL, COMMIT)
    assert run.model.folder.endswith(COMMIT)
    assert "fetching" not in said
    assert "download comes on top" not in said


def test_new_names_no_gated_changed_or_local_model(tmp_path, hub):
    assert new_run(tmp_path, str(tmp_path / "model"))[0].model.published is None
    assert not hub.listing_tokens
    hub.is_gated = True
    run, _ = new_run(tmp_path)
    assert run.model.published is None
    hub.is_gated = False
    update_json(tmp_path / run.model.folder / "config.json", {"rms_norm_eps": 1e-4})
    assert new_run(tmp_path)[0].model.published is None


@pytest.mark.parametrize("source", ["cache", "hub", "members"])
def test_a_joiner_prefers_its_cache_and_then_the_hub(tmp_path, hub, monkeypatch, source):
    new_run(tmp_path)
    hub.downloads.clear()
    hub.is_gated = source == "members"  # then the cache needs consent
    if source == "hub":
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "empty"))
    size = sum(file.stat().st_size for file in (tmp_path / "model").glob("*.safetensors"))
    uploaded = []

    async def script(world):
        first = await world.node(run=str(tmp_path / "run.toml"), threads=1, nice=0, private=True)
        second = await world.node(join=invite_of(first), threads=1, nice=0)
        await second.joining.run_known.wait()
        service = await train(world, second)
        await train(world, first)
        await until(service, lambda status: status["finished"])
        facts = await service.export(tmp_path / "tuned", {})
        uploaded.append(any("trust that repository" in line for line in facts["warnings"]))

    play(tmp_path, script)
    fetched = sum(each.byte_count for each in hub.downloads if each.name.endswith("tensors"))
    assert not any(each.has_token for each in hub.downloads)
    assert uploaded == [source == "members"]
    assert fetched == size if source == "hub" else fetched < 100


def test_a_founder_whose_cache_was_cleared_fetches_the_model_again(tmp_path, hub):
    new_run(tmp_path)
    shutil.rmtree(tmp_path / "hub-cache")

    async def script(world):
        node = await world.node(run=str(tmp_path / "run.toml"), threads=1, nice=0)
        await until(await train(world, node), lambda status: status["finished"])

    play(tmp_path, script)

"""A pipeline on a Hub model, from `murmura new` to its export, in whole nodes."""

from __future__ import annotations

import json

import pytest
import torch
import trio

pytest.importorskip("peft", reason="the extra `huggingface` is not installed")

from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.run_file import create_run_file
from murmura.node.errors import ConfigError
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.hub import with_all_weights
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.model_files.folder import shards_by_tensor
from murmura.swarm.runtime.state.tensor_file import TensorReader
from testkit.fakes.local_hub import COMMIT, MODEL
from testkit.node.collective_runs import play, train, until
from testkit.node.hub_models import cache, write_sharded
from testkit.node.nodes import invite_of
from testkit.swarm.data.corpus.runs import faq, write_rows
from testkit.swarm.huggingface.published import update_json
from testkit.swarm.huggingface.quantized import make_fp8, make_mxfp4, read_tensors, write_shards
from tests.swarm.inputs.data.shards.conftest import serve as serve

pytestmark = pytest.mark.slow

EMBEDDING = "model.embed_tokens.weight"


def new_run(folder, model=MODEL, *, audits=True, rank=4):
    write_rows(folder / "faq.jsonl", faq(20))
    said = []
    choices = Choices(model=model, stages=2, rank=rank, all_weights=not rank, passes=2, lr=0.01)
    text = create_run_file(str(folder / "faq.jsonl"), choices, said.append)
    if not audits:
        text = text.replace("audits = true", "audits = false")
    (folder / "run.toml").write_text(text)
    return read_run_file(folder / "run.toml"), "\n".join(said)


def test_new_reads_only_headers_and_token_rows_and_works_offline_from_the_cache(
    tmp_path, serve, monkeypatch
):
    hub = serve(write_sharded(tmp_path / "model"), kind="model")
    run, said = new_run(tmp_path)
    assert (run.model.published, run.model.folder) == ((MODEL, COMMIT), "")
    for each in hub.downloads:
        if each.name.endswith("tensors") and each.byte_count >= 2000:
            rows = TensorReader(tmp_path / "model" / each.name).place_of(EMBEDDING)[1]
            assert rows.start <= each.start < each.start + each.byte_count <= rows.stop
    assert "stage 1 fetches" in said

    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with pytest.raises(ConfigError, match="offline"):
        new_run(tmp_path)
    cache(tmp_path)
    local, said = new_run(tmp_path)
    assert (local.model.sha256, local.model.published) == (run.model.sha256, None)
    assert "from this machine" in said


def test_new_refuses_a_model_whose_headers_lack_a_tensor(tmp_path, serve):
    tensors = read_tensors(folder := write_sharded(tmp_path / "model"))
    del tensors["model.norm.weight"]
    write_shards(folder, tensors)
    serve(folder, kind="model")
    with pytest.raises(ConfigError, match=r"lack 1 tensors of the model, model\.norm\.weight"):
        new_run(tmp_path)


@pytest.mark.parametrize("is_gated", [False, True])
def test_nodes_fetch_their_stages_and_export_adapters_for_the_hub_model(tmp_path, serve, is_gated):
    hub = serve(write_sharded(tmp_path / "model"), kind="model")
    hub.is_gated = is_gated
    new_run(tmp_path, audits=False)
    shards = len(list((tmp_path / "model").glob("*.safetensors")))

    async def script(world):
        first = await world.node(run=str(tmp_path / "run.toml"), threads=1, nice=0, private=True)
        second = await world.node(join=invite_of(first), threads=1, nice=0, traffic_gb_month=1.0)
        await second.joining.run_known.wait()
        services = [await train(world, node) for node in (first, second)]
        await until(services[1], lambda status: status["finished"])
        without_token = sum(each.byte_count for each in hub.downloads if not each.has_token)
        assert second.machine.rates.hub_bytes == without_token
        for node in first, second:
            assert 0 < len(list(node.membership.folder.glob("model/*.sparse"))) < shards
        assert all(each.has_token for each in hub.downloads) == is_gated
        facts = await services[1].export(tmp_path / "tuned", {})
        assert any("trust that repository" in line for line in facts["warnings"]) == is_gated
        with pytest.raises(DataError, match=f"hf download {MODEL} --revision {COMMIT}"):
            await trio.to_thread.run_sync(with_all_weights, second.local_run().model)
        hub.is_down = True
        await services[1].export(tmp_path / "merged", {"merged": True})
        await services[1].export(tmp_path / "again", {})

    play(tmp_path, script)
    config = json.loads((tmp_path / "tuned/adapter_config.json").read_text())
    assert (config["base_model_name_or_path"], config["revision"]) == (MODEL, COMMIT)
    with pytest.raises(DataError, match="hf download"):
        open_folder(tmp_path / "tuned")
    merged = open_folder(tmp_path / "merged").module.state_dict()
    torch.testing.assert_close(open_folder(tmp_path / "again").module.state_dict(), merged)
    cache(tmp_path)
    torch.testing.assert_close(open_folder(tmp_path / "tuned").module.state_dict(), merged)


@pytest.mark.parametrize("is_on_hub", [False, True])
def test_adapters_that_were_trained_with_another_template_are_refused(tmp_path, serve, is_on_hub):
    base = write_sharded(tmp_path / "model")
    serve(base, kind="model")
    adapters = tmp_path / "adapters"
    lora = LoraConfig(r=4, target_modules=["q_proj"], task_type="CAUSAL_LM")
    get_peft_model(AutoModelForCausalLM.from_pretrained(base), lora).save_pretrained(adapters)
    if is_on_hub:
        update_json(adapters / "adapter_config.json", {"base_model_name_or_path": MODEL})
    assert new_run(tmp_path, str(adapters))[0].model.adapters
    (adapters / "chat_template.jinja").write_text("{{ messages[0].content }}")
    with pytest.raises(ConfigError, match="another chat template"):
        new_run(tmp_path, str(adapters))


def test_auditors_fetch_the_other_stage_from_the_hub(tmp_path, serve):
    serve(write_sharded(tmp_path / "model"), kind="model")
    run, _ = new_run(tmp_path)

    async def script(world):
        first = await world.node(run=str(tmp_path / "run.toml"), threads=1, nice=0, private=True)
        second = await world.node(join=invite_of(first), threads=1, nice=0)
        await second.joining.run_known.wait()
        services = [await train(world, node) for node in (first, second)]
        status = await until(services[1], lambda status: status["finished"])
        audited = [stage["audited_step"] for stage in status["audits"]["stages"]]
        assert audited == [run.training.steps - 1] * 2

    play(tmp_path, script)


@pytest.mark.parametrize(
    ("make", "rank", "on_hub"), [(make_mxfp4, 4, True), (make_fp8, 0, True), (make_fp8, 4, False)]
)
def test_a_member_exports_all_that_a_quantized_source_has(tmp_path, serve, make, rank, on_hub):
    source = make(tmp_path / "model")
    extra = {"model.layers.3.eh_proj.weight": torch.randn(32, 64).bfloat16()}
    write_shards(source, read_tensors(source) | extra, lambda name: name[:14].strip("."))
    template = "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}</s>{% endfor %}"
    template += "{% if add_generation_prompt %}a:{% endif %}"
    update_json(source / "chat_template.json", {"chat_template": template})
    serve(source, kind="model")
    run, _ = new_run(tmp_path, MODEL if on_hub else str(source), rank=rank)

    async def script(world):
        first = await world.node(run=str(tmp_path / "run.toml"), threads=1, nice=0, private=True)
        second = await world.node(join=invite_of(first), threads=1, nice=0)
        await second.joining.run_known.wait()
        services = [await train(world, node) for node in (first, second)]
        status = await until(services[1], lambda status: status["finished"])
        if rank:
            audited = [stage["audited_step"] for stage in status["audits"]["stages"]]
            assert audited == [run.training.steps - 1] * 2
            facts = await services[1].export(tmp_path / "adapters", {})
            assert any("name no base" in line for line in facts["warnings"]) != on_hub
        await services[1].export(tmp_path / "tuned", {"merged": bool(rank)})

    play(tmp_path, script)
    exported = read_tensors(tmp_path / "tuned")
    torch.testing.assert_close({name: exported[name] for name in extra}, extra)
    assert (tmp_path / "tuned/chat_template.jinja").read_text() == template


def test_members_are_admitted_while_the_founder_waits_for_its_weights(tmp_path, serve):
    model = write_sharded(tmp_path / "model")
    serve(model, kind="model")
    new_run(tmp_path)
    shard = model / shards_by_tensor(model)["model.layers.0.input_layernorm.weight"]
    shard.rename(tmp_path / "withheld")

    async def script(world):
        first = await world.node(run=str(tmp_path / "run.toml"), threads=1, nice=0, private=True)
        second = await world.node(join=invite_of(first), threads=1, nice=0)
        await second.joining.run_known.wait()
        services = [await train(world, node) for node in (first, second)]
        await until(services[1], lambda status: status["device"])
        await until(services[0], lambda status: "Hub does not provide" in str(status["problems"]))
        await trio.sleep(1.1 * first.run.deadlines.ceiling_s)
        (tmp_path / "withheld").rename(shard)
        await until(services[0], lambda status: status["finished"])

    play(tmp_path, script)

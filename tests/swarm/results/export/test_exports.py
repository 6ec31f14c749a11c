"""An export is the model that was trained, and a model folder is read as `transformers` reads it."""

import json

import pytest
import torch
from safetensors.torch import load_file, save_file

from murmura.node.errors import ConfigError
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.inputs.model_files.folder import files_in
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.export.models import TOKENS, load, perturbed
from testkit.swarm.huggingface.current import write_current
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import transformers


@pytest.fixture
def data(tmp_path):
    return write_rows(tmp_path / "faq.jsonl", faq(3))


@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:.*(tie_word_embeddings|fan_in_fan_out)")
@pytest.mark.parametrize(
    ("family", "targets", "stages"),
    [
        ("smollm2", ["lm_head"], 1),
        ("smollm2", ["embed_tokens", "1.mlp.up_proj"], 1),
        ("smollm2", ["embed_tokens", "v_proj", "lm_head"], 3),
        ("gemma3", ["embed_tokens", "lm_head"], 1),
        ("gpt2", ["wpe", "c_attn", "lm_head"], 2),
        ("mixtral", ["q_proj", "gate", "w1", "w2", "w3"], 1),
    ],
)
def test_adapters_and_their_merge_are_the_trained_model(tmp_path, data, family, targets, stages):
    from peft import PeftModel

    base = write_family(family, tmp_path / "base")
    run = new(data, base, rank=2, stages=stages if stages > 1 else 0, edit={"targets": targets})
    parameters, expected = perturbed(run, stages)
    save_model(tmp_path / "adapters", run, parameters, describe(run, 1))
    save_model(tmp_path / "merged", run, parameters, describe(run, 1), merge=True)
    assert not torch.allclose(load(base)(TOKENS).logits, expected, atol=1e-3)
    for model in (
        PeftModel.from_pretrained(load(base), tmp_path / "adapters"),
        load(tmp_path / "merged"),
        open_folder(tmp_path / "adapters").module.network,
    ):
        torch.testing.assert_close(model(TOKENS).logits, expected, atol=1e-5, rtol=1e-5)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "stages"), [("glm4_moe", 0), ("glm4_moe", 4), ("qwen3_moe", 2), ("gpt_oss", 0)]
)
def test_experts_share_the_rank_in_training_in_peft_and_in_the_next_run(
    tmp_path, data, kind, stages
):
    from peft import PeftModel

    base, tuned = write_current(kind, tmp_path / "base"), tmp_path / "tuned"
    run = new(data, base, rank=4, stages=stages)
    parameters, expected = perturbed(run, stages or 1)
    save_model(tuned, run, parameters, describe(run, 1))
    adapted = PeftModel.from_pretrained(load(base), tuned)
    layers = [(name, layer) for name, layer in adapted.named_modules() if hasattr(layer, "lora_A")]
    found = {(".experts" in n, each.r["default"], each.scaling["default"]) for n, each in layers}
    assert found == {(True, 2, 2.0), (False, 4, 2.0)}
    further = new(data, tuned, state_dir=str(tmp_path / "state")).model
    assert further.lora.expert_rank == run.model.lora.expert_rank == 2
    for logits in (adapted(TOKENS).logits, build_stage(further, 1, 0, 0)(TOKENS)):
        torch.testing.assert_close(logits, expected, atol=1e-4, rtol=1e-4)


@pytest.mark.filterwarnings("ignore:.*fan_in_fan_out")
def test_gpt2_adapters_that_peft_saved_can_be_opened(tmp_path):
    from peft import LoraConfig, get_peft_model

    config = LoraConfig(
        r=2, target_modules=["c_attn"], fan_in_fan_out=True, init_lora_weights=False
    )
    model = get_peft_model(load(write_family("gpt2", tmp_path / "base")), config).eval()
    model.save_pretrained(tmp_path / "adapters")
    opened = open_folder(tmp_path / "adapters").module.network
    torch.testing.assert_close(opened(TOKENS).logits, model(TOKENS).logits)


def test_an_adapter_export_has_the_stop_token_and_all_tokenizer_files(tmp_path, data):
    base = write_family("gemma2", tmp_path / "base")
    (base / "tokenizer.model").write_bytes(b"pieces")
    run = new(data, base, rank=2)
    save_model(tmp_path / "tuned", run, perturbed(run)[0], describe(run, 1))
    end = transformers.AutoTokenizer.from_pretrained(base).convert_tokens_to_ids("<end_of_turn>")
    assert end in transformers.GenerationConfig.from_pretrained(tmp_path / "tuned").eos_token_id
    assert (tmp_path / "tuned/tokenizer.model").read_bytes() == b"pieces"
    assert {file.name for file in {*files_in(base, 2)} - {*files_in(base)}} == {"tokenizer.model"}


def test_the_dtype_is_the_sources_unless_another_is_chosen(tmp_path, data):
    base = write_family("llama3", tmp_path / "base")
    load(base, dtype=torch.bfloat16).save_pretrained(base)
    run = new(data, base)
    parameters, _ = perturbed(run)
    for chosen, dtype in [
        ("", torch.bfloat16),
        ("float32", torch.float32),
        ("float16", torch.half),
    ]:
        save_model(tmp_path / "tuned", run, parameters, describe(run, 1), dtype=chosen)
        found = {f"network.{name}": p for name, p in load(tmp_path / "tuned").named_parameters()}
        expected = {name: tensor.to(dtype) for name, tensor in parameters.items()}
        torch.testing.assert_close(found, expected, atol=0, rtol=0)
    parameters["network.model.norm.weight"][0] = 1e6
    with pytest.raises(DataError, match="overflow float16"):
        save_model(tmp_path / "tuned", run, parameters, describe(run, 1), dtype="float16")


def test_the_shard_index_decides_which_weights_are_loaded(tmp_path, data):
    base = write_family("llama2", tmp_path / "base")
    expected, shard = load(base)(TOKENS).logits, "model-00001-of-000001.safetensors"
    weights = load_file((base / "model.safetensors").rename(base / shard))
    index = base / "model.safetensors.index.json"
    index.write_text(json.dumps({"weight_map": dict.fromkeys(weights, shard)}))
    save_file({name: -w for name, w in weights.items()}, base / "model-00002-of-00002.safetensors")
    torch.testing.assert_close(build_stage(new(data, base).model, 1, 0, 0)(TOKENS), expected)
    index.write_text(json.dumps({"weight_map": {"a": f"../base/{shard}"}}))
    with pytest.raises(ConfigError, match="not a shard"):
        new(data, base)


@pytest.mark.parametrize(
    ("folder", "weights"),
    [
        ("base", "pytorch_model.bin"),
        ("base", "consolidated.safetensors"),
        ("models--owner--name/snapshots/0", "not-downloaded"),
    ],
)
def test_unread_weights_never_lead_to_training_from_scratch(tmp_path, data, folder, weights):
    base = write_family("gpt2", tmp_path / folder)
    (base / "model.safetensors").rename(base / weights)
    with pytest.raises(ConfigError, match="save_pretrained"):
        new(data, base)


def test_an_untested_multimodal_model_is_refused_by_name(tmp_path, data):
    base = write_family("gemma3", tmp_path / "base")
    transformers.Llama4Config().save_pretrained(base)
    with pytest.raises(ConfigError, match="'llama4' is multimodal"):
        new(data, base)

"""A bitsandbytes NF4 checkpoint is the model that `transformers` loads, and stays as small."""

import json
from dataclasses import replace

import pytest
import torch

from murmura.node.errors import ConfigError
from murmura.node.stored.history.model_card import write_credits
from murmura.protocols.schema import SchemaError
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.files.weights import stage_tensors
from murmura.swarm.inputs.huggingface.frozen import FrozenWeight
from murmura.swarm.inputs.huggingface.loading import ModelTooLargeError, Target
from murmura.swarm.inputs.huggingface.network import WHOLE, build
from murmura.swarm.inputs.huggingface.opening import check_model, describe
from murmura.swarm.inputs.huggingface.quantization import bitsandbytes
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.model_files.folder import CONFIG, read_json
from murmura.swarm.inputs.model_files.formats import widened_keys
from murmura.swarm.inputs.models.cut import cut_of
from murmura.swarm.inputs.models.footprint import frozen_bytes, whole
from murmura.swarm.results.export import facts, writing
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.export.models import TOKENS, load, perturbed
from testkit.swarm.huggingface.published import update_json
from testkit.swarm.huggingface.quantized import make_nf4, read_tensors, write_shards

KEY = "model.layers.0.self_attn.q_proj.weight"
STATE = f"{KEY}.quant_state.bitsandbytes__nf4"
MIXTURE = {"num_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
SAME = {"atol": 1e-4, "rtol": 1e-4}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return make_nf4(tmp_path_factory.mktemp("base"), sizes={"max_position_embeddings": 256})


@pytest.fixture
def data(tmp_path):
    return write_rows(tmp_path / "faq.jsonl", faq(3))


def in_library(folder):
    """Load a model that computes in float32. In evaluation, some CPUs would use a 16-bit kernel."""
    model = load(folder, dtype=torch.float32, device_map="cpu").train()
    for weight in model.parameters():
        if hasattr(weight, "quant_state"):
            weight.quant_state.dtype = torch.float32
        else:
            weight.data = weight.data.float()
    return model


def spec_of(folder, bits=16):
    return replace(describe(folder, rank=2, files=2)[0], base_bits=bits)


def quantized(module):
    weights = (each for each in module.parameters() if isinstance(each, FrozenWeight))
    return [each for each in weights if each.scales is not None]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "sizes", "settings"),
    [
        ("llama", {"intermediate_size": 320}, {"llm_int8_skip_modules": ["model.layers.1.mlp"]}),
        ("llama", {}, {"bnb_4bit_use_double_quant": False}),
        ("llama", {}, {"bnb_4bit_quant_storage": "bfloat16"}),
        ("gpt2", {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0}, {}),
        ("qwen3_moe", MIXTURE, {}),
    ],
)
def test_a_whole_model_and_stages_with_only_their_tensors_match_the_library(
    tmp_path, kind, sizes, settings
):
    folder = make_nf4(tmp_path, kind, sizes, **settings)
    expected, spec = in_library(folder)(TOKENS).logits, spec_of(folder)
    module = build(spec, WHOLE, 0)
    torch.testing.assert_close(module(TOKENS), expected, **SAME)
    tensors, x = read_tensors(folder), TOKENS
    codes = sum(tensors[key.removesuffix(".absmax")].nbytes for key in tensors if ".absmax" in key)
    assert spec.nf4_parameters == sum(each.numel() for each in quantized(module)) == 2 * codes
    for stage in range(3):
        cut = cut_of(layers=3, stages=3, stage=stage)
        own = stage_tensors(tensors, cut, tied=spec.tied)
        write_shards(
            folder, {n: t if n in own else torch.zeros_like(t) for n, t in tensors.items()}
        )
        x = build(spec, cut, 0)(x)
    torch.testing.assert_close(x, expected, **SAME)


def test_experts_that_are_quantized_one_by_one_are_stacked_as_they_are(tmp_path):
    """transformers 4 wrote these, and later versions leave experts in 16 bits."""
    tensors = read_tensors(make_nf4(tmp_path, "qwen3_moe", MIXTURE))
    attention = spec_of(tmp_path).nf4_parameters
    packed, widened, library = {}, {}, bitsandbytes()
    for key in (key for key in tensors if ".mlp." in key):
        packed[key], state = library.quantize_4bit(
            tensors[key].float(), quant_type="nf4", compress_statistics=True
        )
        packed |= {f"{key}.{part}": t for part, t in state.as_dict(packed=True).items()}
        widened[key] = library.dequantize_4bit(packed[key], state)
    write_shards(tmp_path, tensors | widened)
    expected = in_library(tmp_path)(TOKENS).logits
    write_shards(tmp_path, tensors | packed)
    spec = spec_of(tmp_path)
    assert spec.nf4_parameters == attention + sum(each.numel() for each in widened.values())
    torch.testing.assert_close(build(spec, WHOLE, 0)(TOKENS), expected, **SAME)


def test_blocks_that_continue_in_the_next_row_are_widened(tmp_path):
    folder = make_nf4(tmp_path, sizes={"intermediate_size": 96})
    found = build(spec_of(folder), WHOLE, 0).network.model.layers[0].mlp.down_proj.weight
    expected = load(folder, device_map="cpu").model.layers[0].mlp.down_proj.weight
    state = expected.quant_state
    # As one row, because the library's AVX-512 kernel assumes that no block continues in the next.
    shape, state.shape = state.shape, torch.Size([state.shape.numel()])
    assert torch.equal(found.stored, bitsandbytes().dequantize_4bit(expected, state).view(shape))


@pytest.mark.parametrize("bits", [16, 4])
def test_the_forecast_counts_the_layers_in_16_bits_which_base_bits_quantizes(tmp_path, data, bits):
    sizes = {"max_position_embeddings": 256}
    folder = make_nf4(tmp_path / "base", sizes=sizes, llm_int8_skip_modules=["lm_head", "up_proj"])
    spec = new(data, folder, rank=2, base_bits=bits).model
    weights = [
        each for each in build(spec, WHOLE, 0).parameters() if isinstance(each, FrozenWeight)
    ]
    size = sum(w.stored.nbytes + (0 if w.scales is None else w.scales.nbytes) for w in weights)
    assert spec.base_bits == bits
    assert frozen_bytes(spec, whole(spec)) == pytest.approx(size, rel=0.01)


def test_a_new_run_trains_adapters_that_peft_and_chat_load_on_the_same_base(base, data, tmp_path):
    from peft import PeftModel

    run, tuned, merged = new(data, base), tmp_path / "tuned", tmp_path / "merged"
    parameters, expected = perturbed(run)
    writing.save_model(tuned, run, parameters, facts.describe(run, 1))
    writing.save_model(merged, run, parameters, facts.describe(run, 1), merge=True, dtype="float32")
    assert read_json(tuned / "adapter_config.json")["base_model_name_or_path"] == str(base)
    assert write_credits(tuned, run, 1, ()) == []
    assert "bitsandbytes NF4 checkpoint" in (tuned / "README.md").read_text()
    assert "quant" not in (merged / CONFIG).read_text()
    assert read_tensors(merged).keys() == widened_keys(read_tensors(base).keys())
    # Neither 16-bit weights nor widened ones would fit.
    small = open_folder(tuned, target=Target("cpu", 2 * run.model.parameters)).module.network
    for model in (PeftModel.from_pretrained(in_library(base), tuned).train(), load(merged), small):
        torch.testing.assert_close(model(TOKENS).logits, expected, **SAME)
    with pytest.raises(ModelTooLargeError, match="with NF4 weights"):
        open_folder(tuned, target=Target("cpu", run.model.parameters // 2))


def test_the_run_states_its_nf4_weights_and_cannot_train_them(base, data):
    run = new(data, base, rank=2, base_bits=4)
    assert not run.model.is_quantized, "nothing is left to quantize"
    with pytest.raises(DataError, match="nf4_parameters contradicts"):
        check_model(replace(run.model, nf4_parameters=0))
    with pytest.raises(SchemaError, match="NF4 weights cannot be trained"):
        replace(run, model=replace(run.model, lora=None, base_bits=32))
    with pytest.raises(ConfigError, match="only adapters"):
        new(data, base, all_weights=True)


def with_state(tensors, **changes):
    return text_tensor(json.dumps(json.loads(bytes(tensors[STATE].tolist())) | changes))


def text_tensor(text):
    return torch.tensor(list(text.encode()), dtype=torch.uint8)


@pytest.mark.parametrize(
    ("key", "damage", "says"),
    [
        (STATE, lambda t: with_state(t, shape=[1 << 40, 64]), "quant_state"),
        (STATE, lambda t: with_state(t, shape=[-64, -64]), "quant_state"),
        (STATE, lambda t: with_state(t, shape=[32, 128]), "do not fit"),
        (STATE, lambda t: with_state(t, shape=[4096, 1]), "do not fit"),
        (STATE, lambda t: with_state(t, blocksize=128), "quant_state"),
        (STATE, lambda t: with_state(t, quant_type="fp4"), "quant_state"),
        (STATE, lambda t: with_state(t, nested_offset="1"), "quant_state"),
        (STATE, lambda t: with_state(t, nested_offset=1e300), "not finite"),
        (STATE, lambda t: text_tensor("[" * 1024), "quant_state"),
        (STATE, lambda t: with_state(t, padding=" " * 1024), "without scales"),
        (f"{KEY}.absmax", lambda t: t[f"{KEY}.absmax"][1:], "without scales"),
        (f"{KEY}.nested_quant_map", lambda t: torch.ones(3), "without scales"),
    ],
)
def test_damaged_parts_are_refused(base, tmp_path, key, damage, says):
    tensors = read_tensors(base)
    write_shards(tmp_path, tensors | {key: damage(tensors)})
    update_json(tmp_path / CONFIG, read_json(base / CONFIG))
    with pytest.raises(DataError, match=says):
        build(replace(spec_of(base), folder=str(tmp_path)), WHOLE, 0)

"""Small frozen weights, recomputation and streaming give the results of the plain model."""

import dataclasses
import json
import weakref
from collections import Counter, UserDict

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save_file

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface import causal_lm, cutting, frozen, loss
from murmura.swarm.inputs.huggingface.adapters import add_adapters, merged
from murmura.swarm.inputs.huggingface.frozen import FrozenWeight, freeze
from murmura.swarm.inputs.huggingface.network import build
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.inputs.models import footprint
from murmura.swarm.inputs.models.cut import cut_of
from murmura.swarm.inputs.models.footprint import frozen_bytes, trained_parameters, whole
from murmura.swarm.results.export.huggingface import shards
from murmura.swarm.results.export.huggingface.saving import save_folder
from testkit.swarm.huggingface.families import FAMILIES, write_family
from testkit.swarm.huggingface.folders import transformers

ARCHITECTURES = list({family.model_type: name for name, family in FAMILIES.items()}.values())
ABOUT = {"run": "r", "run_id": "0", "step": 1}
TOKENS = torch.randint(3, 200, (2, 48), generator=torch.Generator().manual_seed(0)).int()
WIDE = {"hidden_size": 64, "intermediate_size": 192, "head_dim": 16}


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(frozen, "_CPU_ELEMENTS", 1500)
    monkeypatch.setattr(frozen, "_TILE_COLUMNS", 128)
    monkeypatch.setattr(footprint, "LOSS_CHUNK_LOGITS", 8000)
    monkeypatch.delattr(causal_lm, "_with_weights")  # which would load the whole model


def published(family, folder, **config):
    file = write_family(family, folder, **config) / "model.safetensors"
    save_file({name: tensor.bfloat16() for name, tensor in load_file(file).items()}, file)
    return folder


def library(folder):
    return transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def trained(module):
    return {name: p for name, p in module.named_parameters() if p.requires_grad}


def perturbed(module):
    generator = torch.Generator().manual_seed(0)
    for parameter in trained(module).values():
        parameter.data += 0.02 * torch.randn(parameter.shape, generator=generator)
    return module


def gradients(module):
    """Return the loss and the gradients, and the bytes that were kept for the backward pass."""
    targets, kept = TOKENS.clone(), {}
    targets[:, 0] = torch.tensor(47.0).view(torch.int32)

    def keep(tensor):
        if type(tensor) is torch.Tensor and not isinstance(tensor._base, torch.nn.Parameter):
            kept[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
        return tensor.detach()

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        value = loss.example_losses(module, TOKENS, targets).mean()
    return (value, torch.autograd.grad(value, list(trained(module).values()))), sum(
        map(len, kept.values())
    )


@pytest.mark.sampled
@pytest.mark.parametrize("family", ARCHITECTURES)
def test_a_16_bit_base_trains_and_merges_like_a_float32_one(tmp_path, family):
    folder = published(family, tmp_path / "base")
    spec, _ = describe(folder, rank=4, files=2)
    ours = perturbed(build(spec, whole(spec), 0))
    plain = perturbed(causal_lm.CausalLm(add_adapters(library(folder), spec.lora)).train())
    for module in plain.modules():
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.0
    matrices = [p for p in ours.parameters() if not p.requires_grad and p.dim() > 1]
    assert {p.stored.dtype for p in matrices} == {torch.bfloat16}
    (found, kept), (expected, plain_kept) = gradients(ours), gradients(plain)
    torch.testing.assert_close(found, expected)
    assert kept <= plain_kept

    save_folder(tmp_path / "merged", spec, trained(ours), ABOUT, merge=True)
    expected = merged(library(folder), spec.lora, trained(ours.network))
    torch.testing.assert_close(library(tmp_path / "merged").state_dict(), expected.state_dict())


@pytest.mark.parametrize("rank", [0, 4])
@pytest.mark.parametrize("family", ARCHITECTURES)
@pytest.mark.sampled
def test_a_budget_reduces_memory_and_keeps_the_gradient(tmp_path, family, rank):
    spec, _ = describe(published(family, tmp_path), rank=rank, files=2)
    module = perturbed(build(spec, whole(spec), 0))
    expected, all_kept = gradients(module)
    module.activation_budget = 0
    found, kept = gradients(module)
    torch.testing.assert_close(found, expected)
    assert kept < all_kept / 5
    module.activation_budget = 1 << 30
    assert gradients(module)[1] == all_kept


def test_a_recomputed_layer_omits_its_last_product(tmp_path):
    spec, _ = describe(published("llama3", tmp_path), rank=4, files=2)
    module = perturbed(build(spec, whole(spec), 0))
    expected, _ = gradients(module)
    module.fuse()
    module.activation_budget = 0
    products = Counter()
    for name, layer in module.network.model.layers[0].mlp.named_children():
        if name.endswith("_proj"):
            layer.base_layer.register_forward_hook(lambda *_, name=name: products.update([name]))
    torch.testing.assert_close(gradients(module)[0], expected)
    assert products == {"gate_proj": 2, "up_proj": 2, "down_proj": 1}


def test_a_head_with_unknown_postprocessing_is_not_chunked(tmp_path):
    spec, _ = describe(published("llama3", tmp_path), files=2)
    module = build(spec, whole(spec), 0)
    module.network.register_forward_hook(lambda _, __, out: setattr(out, "logits", 3 * out.logits))
    expected, _ = gradients(module)
    module.activation_budget = 0
    torch.testing.assert_close(gradients(module)[0], expected)


@pytest.mark.parametrize(("bits", "error"), [(16, 0.0), (8, 0.007), (4, 0.1)])
def test_operations_on_a_frozen_weight_equal_those_on_its_values(bits, error):
    torch.manual_seed(0)
    source = torch.randn(3, 50, 320).bfloat16()
    source[0, 0] = 0
    stack = freeze(source, bits)
    assert (stack.widened() - source).norm() <= error * source.float().norm()
    x = torch.randn(2, 5, 320, requires_grad=True)
    results = []
    for weight in (stack[1], stack.widened()[1]):
        y = F.linear(x, weight, torch.ones(50))
        rows = F.embedding(torch.tensor([[7, 1]]), weight)
        results.append((y, torch.autograd.grad(y.square().mean(), x), rows, weight.T * 2))
    torch.testing.assert_close(*results, atol=1e-4, rtol=1e-5)
    with pytest.raises(TypeError, match="cannot be modified"):
        stack.zero_()


def test_a_4_bit_base_equals_the_one_that_transformers_loads(tmp_path):
    folder = published("llama3", tmp_path, **WIDE)
    spec = dataclasses.replace(describe(folder, rank=4, files=2)[0], base_bits=4)
    nf4 = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    theirs = transformers.AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.float32, device_map="cpu", quantization_config=nf4
    ).train()
    torch.testing.assert_close(build(spec, whole(spec), 0)(TOKENS), theirs(TOKENS.long()).logits)


@pytest.mark.parametrize("bits", [4, 8, 16])
def test_the_estimate_matches_what_a_stage_holds(tmp_path, bits):
    folder = published("llama3", tmp_path, **WIDE)
    spec = dataclasses.replace(describe(folder, tied=False, rank=4, files=2)[0], base_bits=bits)
    cut = cut_of(layers=spec.layers, stages=2, stage=1)
    stage = build(spec, cut, 0)
    weights = [p for p in stage.parameters() if isinstance(p, FrozenWeight)]
    held = sum(t.nbytes for p in weights for t in (p.stored, p.scales) if t is not None)
    assert held == pytest.approx(frozen_bytes(spec, cut), rel=0.01)
    assert sum(p.numel() for p in trained(stage).values()) == pytest.approx(
        trained_parameters(spec, cut), rel=0.01
    )


@pytest.mark.parametrize("family", ARCHITECTURES)
@pytest.mark.sampled
def test_a_stage_without_weights_is_drawn_without_the_rest(tmp_path, monkeypatch, family):
    (write_family(family, tmp_path) / "model.safetensors").unlink()
    spec, _ = describe(tmp_path, tied=False, files=2)
    expected = trained(build(spec, whole(spec), 5))
    monkeypatch.delattr(cutting, "build_whole")
    first, last = (build(spec, cut_of(layers=spec.layers, stages=2, stage=n), 5) for n in (0, 1))
    torch.testing.assert_close(trained(first) | trained(last), expected, atol=0, rtol=0)


class Lazy(UserDict):
    """Counts the tensors that it has handed out and that are still alive."""

    alive_max = 0
    handed_out = ()

    def __getitem__(self, name):
        tensor = self.data[name].detach().clone()
        self.handed_out += (weakref.ref(tensor.untyped_storage()),)
        self.alive_max = max(self.alive_max, sum(ref() is not None for ref in self.handed_out))
        return tensor


def test_an_export_streams_and_replaces_the_previous_one_only_if_complete(tmp_path, monkeypatch):
    spec, _ = describe(published("mixtral", tmp_path / "base"), files=2)
    module, out = build(spec, whole(spec), 0), tmp_path / "out"
    save_folder(out, spec, trained(module), ABOUT)
    monkeypatch.setattr(shards, "_SHARD_BYTES", 20_000)
    parameters = Lazy(trained(perturbed(module)))
    save_folder(out, spec, parameters, ABOUT)
    assert 1 <= parameters.alive_max <= 6 < len(parameters) / 4
    index = json.loads((out / "model.safetensors.index.json").read_text())["weight_map"]
    assert index.keys() == load_file(tmp_path / "base/model.safetensors").keys()
    assert {file.name for file in out.glob("*.safetensors")} == set(index.values())

    parameters["network.model.norm.weight"] += 1e9
    with pytest.raises(DataError, match="overflow"):
        save_folder(out, spec, parameters, ABOUT, dtype="float16")
    torch.testing.assert_close(library(out).state_dict(), module.network.state_dict())


def test_ample_memory_holds_a_16_bit_base_in_float32_with_the_same_gradient(tmp_path):
    spec, _ = describe(published("smollm2", tmp_path, tie_word_embeddings=True), rank=4, files=2)
    spec = dataclasses.replace(spec, base_bits=16)
    module = perturbed(build(spec, whole(spec), 0))
    names, (expected, _) = list(dict(module.named_parameters())), gradients(module)
    for times, stays_narrow in ((7, True), (8, False)):
        module.use_spare_memory(times * frozen_bytes(spec, whole(spec)))
        assert any(isinstance(p, FrozenWeight) for p in module.parameters()) == stays_narrow
    assert list(dict(module.named_parameters())) == names  # a tied head is listed once
    torch.testing.assert_close(gradients(module)[0], expected)
    for other in ({"base_bits": 4}, {"parameters": 10**9}):
        assert not footprint.widened_bytes(dataclasses.replace(spec, **other), whole(spec))

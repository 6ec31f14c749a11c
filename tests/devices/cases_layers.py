"""The faster forms of a model's layers give the CPU's results, or are not used."""

from types import SimpleNamespace

import pytest
import torch
import transformers

from murmura.swarm.inputs.huggingface import expert_batches, gpu_layers, gpu_trials, narrow_products
from murmura.swarm.inputs.huggingface.attention import sdpa
from murmura.swarm.inputs.huggingface.causal_lm import bare
from murmura.swarm.inputs.huggingface.frozen import freeze, operand
from murmura.swarm.inputs.huggingface.grouped import grouped_product
from murmura.swarm.inputs.huggingface.loading import Target
from murmura.swarm.inputs.huggingface.norms import FUSED_FAMILIES
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.runtime.hosting.device import find_device, precision, relative_error
from murmura.swarm.runtime.hosting.scaled_rows import float16_linear
from testkit.swarm.data.corpus.runs import faq, new, pairs, write_rows
from testkit.swarm.huggingface.experts import mixture, trained
from testkit.swarm.huggingface.folders import SIZES, make_folder
from testkit.swarm.staged_steps import step_of, tuned_stages, with_table
from tests.devices.card import CARD, SETTING

CPU = torch.device("cpu")
PASCAL, T4, AMPERE = (6, 1), (7, 5), (8, 0)
TOKENS = torch.tensor([[3] * 30 + [5, 7, 9, 5]])
"""They load the experts unevenly."""
TRIALS = gpu_trials.float16_products, gpu_trials.fused_norms, gpu_trials.batched_experts


@pytest.fixture(autouse=True)
def small_products_count(monkeypatch):
    monkeypatch.setattr(narrow_products, "_SCALED_WORK_MIN", -1e9)
    monkeypatch.setattr(expert_batches, "GPU_WIDENED_ELEMENTS", 40_000)
    monkeypatch.setattr("murmura.swarm.runtime.hosting.device._LARGE_ELEMENTS", 0)


def results(network, device):
    if device != CPU:
        gpu_layers.adapt_layers(network.to(device), lambda: True)
    with precision(device):
        logits = network(TOKENS.to(device)).logits.float()
    parts = torch.autograd.grad(logits.square().mean(), trained(network))
    return logits.detach().cpu(), torch.cat([part.cpu().flatten() for part in parts])


@pytest.mark.parametrize(("capability", "error"), [(PASCAL, 1e-4), (T4, 0.01), (AMPERE, 0.1)])
@pytest.mark.parametrize(
    ("kind", "bits", "rank"), [("qwen3_moe", 32, 0), ("qwen3_moe", 4, 4), ("gpt_oss", 16, 4)]
)
def test_batched_experts(card, kind, bits, rank, capability, error):
    card.capability = capability
    found, expected = (results(mixture(kind, bits=bits, rank=rank), on) for on in (CARD, CPU))
    assert relative_error(found, expected) < error
    assert all(gpu_trials.works(trial, CARD) for trial in TRIALS)


@pytest.mark.parametrize("is_causal", [True, False])
@pytest.mark.parametrize("length", [33, 65])
def test_masked_attention_with_one_key_head(card, monkeypatch, length, is_causal):
    """At these lengths, CUDA's kernel misreads the last row of the mask if the heads share memory."""

    def kernel(query, key, value, *arguments, **options):
        strides.extend([key.stride(1), value.stride(1)])
        return plain(query, key, value, *arguments, **options)

    def attended(device):
        inputs = (each.to(device) for each in (query, key, value, mask))
        return sdpa(SimpleNamespace(num_key_value_groups=4, is_causal=is_causal), *inputs)[0].cpu()

    strides, plain = [], torch.nn.functional.scaled_dot_product_attention
    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", kernel)
    query, key, value = torch.randn(2, 6, length, 64).split([4, 1, 1], dim=1)
    mask = torch.ones(2, 1, length, length, dtype=torch.bool).tril().triu(-8)
    with torch.no_grad():
        torch.testing.assert_close(attended(CARD), attended(CPU), atol=1e-3, rtol=1e-3)
    assert min(strides) > 0


@pytest.mark.sampled
@pytest.mark.parametrize("family", FUSED_FAMILIES)
def test_fused_norms(card, family):
    def built():
        sizes = {"num_hidden_layers": 1, "num_local_experts": 2, "num_experts_per_tok": 2}
        network = bare(getattr(transformers, f"{family}Config")(**SIZES | sizes))
        for name, weight in network.named_parameters():
            if "norm" in name:
                weight.requires_grad_(False).copy_(torch.linspace(0.5, 2, len(weight)))
        return network

    card.capability = AMPERE
    network = built()
    assert relative_error(results(network, CARD), results(built(), CPU)) < 0.05
    assert "forward" in vars(network.model.layers[0].input_layernorm)


@pytest.mark.parametrize("size", [1e-12, 1.0, 1e8])
def test_float16_products_keep_their_precision_at_any_size(card, size):
    def passes(linear, device):
        x, weight, gradient = torch.randn(3, 32, 32, generator=torch.Generator().manual_seed(0))
        x[0] *= 1e3
        x[1] = 0
        inputs = [each.to(device).requires_grad_() for each in (size * x, weight)]
        y = linear(*inputs)
        found = y.detach()[1:], *torch.autograd.grad(y, inputs, size * gradient.to(device))
        return [each.cpu().double() for each in found]

    expected = passes(torch.nn.functional.linear, CPU)
    assert relative_error(passes(float16_linear, CARD), expected) < 2e-3


@pytest.mark.parametrize(("peak", "is_stored"), [(1.0, True), (1e6, False), (1e-6, False)])
def test_weights_are_stored_in_float16_only_within_its_range(card, peak, is_stored):
    weight = freeze(torch.full((2, 2), peak), 16).to(CARD)
    weight.prepare_for(torch.float16)
    assert (operand(weight, torch.float16) is weight.stored) == is_stored


@pytest.mark.parametrize(
    ("rows", "capability", "error"), [(faq, T4, 0.01), (faq, AMPERE, 0.1), (pairs, AMPERE, 0.02)]
)
def test_packed_stages(card, tmp_path, rows, capability, error):
    model = make_folder(tmp_path / "model", num_hidden_layers=2, max_position_embeddings=128)
    data = write_rows(tmp_path / "rows.jsonl", rows(8))
    run = new(data, model, rank=2, base_bits=16, stages=2, batch=2, rehearse=False)
    run = with_table(run, activations="exact")
    card.capability = capability
    loss, gradient = step_of(tuned_stages(with_table(run, packed=True, microbatches=1), SETTING))
    expected_loss, expected = step_of(tuned_stages(run))
    assert loss == pytest.approx(expected_loss, rel=error)
    assert 1e-5 < relative_error([gradient], [expected]) < error  # float32 would be closer


@pytest.mark.parametrize("fault", [lambda x, *_: 2 * x * _[1], lambda x, *_: x.view(7)])
def test_an_operation_that_fails_its_trial_is_not_used(card, monkeypatch, caplog, fault):
    monkeypatch.setattr(torch.nn.functional, "rms_norm", fault)
    found, expected = (results(mixture(bits=16, rank=4), on) for on in (CARD, CPU))
    assert relative_error(found, expected) < 1e-4
    assert "more slowly, without fused norms" in caplog.text


def test_a_small_model_is_not_rounded_again_for_each_token(card, tmp_path):
    card.capability = AMPERE
    module = open_folder(make_folder(tmp_path), target=Target(SETTING)).module
    weights = [operand(each.weight, torch.bfloat16) for each in narrow_products.base_layers(module)]
    assert {weight.dtype for weight in weights} == {torch.bfloat16}
    with torch.no_grad(), precision(CARD):
        logits = module(TOKENS.to(CARD)).float().cpu()
        assert relative_error([logits], [open_folder(tmp_path).module(TOKENS)]) < 0.05


def test_a_grouped_product_gets_aligned_weights(card, monkeypatch):
    monkeypatch.setattr("transformers.integrations.moe._grouped_mm", lambda rows, stack, _: stack)
    stack = torch.ones(33).to(CARD)[1:].view(2, 4, 4)
    assert grouped_product(stack[0], stack, None).storage_offset() == 0


def test_adapted_layers_can_be_compiled(card):
    card.capability = AMPERE
    network = bare(transformers.LlamaConfig(**SIZES)).to(CARD)
    gpu_layers.adapt_layers(network, lambda: False)
    mlp = network.model.layers[0].mlp.cpu()  # the simulated card has no compiler
    x = torch.ones(2, SIZES["hidden_size"])
    with torch.autocast("cpu"):
        assert torch.equal(torch.compile(mlp.forward, fullgraph=True, backend="eager")(x), mlp(x))


def test_building_a_model_does_not_reseed_the_gpu(card, monkeypatch):
    monkeypatch.setattr(torch.cuda, "manual_seed_all", lambda seed: pytest.fail("reseeded"))
    first, second = (bare(transformers.LlamaConfig(**SIZES)).lm_head.weight for _ in range(2))
    assert torch.equal(first, second)


def test_attention_does_not_use_cudnn(card):
    card.require_simulation()
    torch.backends.cuda.enable_cudnn_sdp(True)
    find_device(SETTING)
    assert not torch.backends.cuda.cudnn_sdp_enabled()

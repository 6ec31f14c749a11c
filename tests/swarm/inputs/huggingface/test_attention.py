"""Without a fused kernel, attention gives the library's results in linear memory."""

import pytest
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from murmura.protocols.run import ByteTransformerSpec
from murmura.swarm.inputs.huggingface import attention as replaced
from murmura.swarm.inputs.huggingface.attention import bound_attention
from murmura.swarm.inputs.huggingface.causal_lm import build_whole
from murmura.swarm.inputs.huggingface.cutting import build_cut
from murmura.swarm.inputs.huggingface.loss import example_losses
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.inputs.models import attention
from murmura.swarm.inputs.models.cut import Cut
from testkit.swarm.huggingface.current import write_current
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.matrix import CURRENT

LENGTH = 45
TOKENS = torch.randint(3, 200, (2, LENGTH), generator=torch.Generator().manual_seed(0)).int()
NAMES = [
    pytest.param(name, marks=() if name in ("llama", "mistral", "gpt_oss") else pytest.mark.slow)
    for name in (*CURRENT, "gemma2", "gpt2")
    if name != "mamba"
]


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(attention, "BLOCK_QUERIES", 13)


class Operations(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.has_all_scores = False

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        result = op(*args, **(kwargs or {}))
        if "softmax" in op.__name__:
            shape = tree_leaves(result)[0].shape
            self.has_all_scores |= len(shape) == 4 and min(shape[2:]) >= LENGTH - 1
        return result


def gradients(module):
    targets = TOKENS.clone()
    targets[:, 0] = torch.tensor(44.0).view(torch.int32)
    with Operations() as seen:
        loss = example_losses(module, TOKENS, targets).mean() + module(TOKENS).square().mean()
        found = torch.autograd.grad(loss, list(module.parameters()), materialize_grads=True)
    return (loss, found), seen


@pytest.mark.parametrize("name", NAMES)
def test_blocks_give_the_gradients_of_the_whole(name, tmp_path):
    module = build_whole(
        (write_current if name in CURRENT else write_family)(name, tmp_path), seed=0
    )
    expected, _ = gradients(module)
    with sdpa_kernel(SDPBackend.MATH):
        assert gradients(module)[1].has_all_scores
        bound_attention(module.network)
        found, seen = gradients(module)
    assert not seen.has_all_scores
    torch.testing.assert_close(found, expected, atol=2e-4, rtol=1e-3)


@pytest.mark.parametrize("name", sorted(replaced.EAGER_TYPES))
def test_a_stage_keeps_its_results(name, tmp_path):
    folder = (write_current if name in CURRENT else write_family)(name, tmp_path)
    stage = build_cut(folder, Cut(range(1), is_first=True, is_last=False), seed=0)
    expected = stage(TOKENS)
    bound_attention(stage.network)
    torch.testing.assert_close(stage(TOKENS), expected, atol=2e-4, rtol=1e-3)


def test_the_backward_pass_keeps_no_scores():
    inputs = torch.randn(3, 1, 2, LENGTH, 4, requires_grad=True)
    kept = []
    hooks = torch.autograd.graph.saved_tensors_hooks(kept.append, lambda _: None)
    with hooks, sdpa_kernel(SDPBackend.MATH):
        attention.attend(*inputs, None)
    assert kept
    assert all(tensor._base is inputs for tensor in kept if tensor.numel())


def test_shared_keys_are_repeated_for_a_kernel_that_needs_that(tmp_path, monkeypatch):
    module = build_whole(write_current("llama", tmp_path), seed=0)
    expected, _ = gradients(module)
    bound_attention(module.network)
    monkeypatch.setattr(replaced, "has_fused_kernel", lambda q, k, *_: q.shape == k.shape)
    monkeypatch.delattr(replaced, "in_blocks")
    kernel = torch.nn.functional.scaled_dot_product_attention

    def without_sharing(*inputs, enable_gqa=False, **options):
        assert not enable_gqa
        return kernel(*inputs, **options)

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", without_sharing)
    torch.testing.assert_close(gradients(module)[0], expected)


def test_the_kernel_is_chosen_for_the_type_that_autocast_gives():
    query, key, value = torch.randn(3, 1, 2, LENGTH, 8)
    with torch.autocast("cpu", torch.bfloat16):
        assert attention.has_fused_kernel(query, key, value.bfloat16(), None)


def test_the_byte_transformer():
    module = build_stage(ByteTransformerSpec(layers=1, width=32, context=LENGTH), 1, 0, 0)
    for weight in module.parameters():
        weight.data.normal_(std=0.1, generator=torch.Generator().manual_seed(0))
    with sdpa_kernel(SDPBackend.MATH), Operations() as seen:
        found = module(TOKENS)
    assert not seen.has_all_scores
    torch.testing.assert_close(found, module(TOKENS))

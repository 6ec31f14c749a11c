"""Murmura's experts function, against those of `transformers` and `peft`."""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from murmura.swarm.inputs.huggingface import frozen
from murmura.swarm.inputs.huggingface.causal_lm import CausalLm
from murmura.swarm.inputs.huggingface.mixture import expert_weights
from murmura.swarm.inputs.huggingface.untuned import Untuned
from testkit.swarm.huggingface.experts import KINDS, TOKENS, mixture, trained, use_library_experts


def both_passes(network):
    logits = network(TOKENS, use_cache=False).logits
    return logits, torch.autograd.grad(logits.square().mean(), trained(network))


@pytest.mark.parametrize(("bits", "rank"), [(32, 0), (32, 4), (16, 1), (8, 3)])
@pytest.mark.parametrize("kind", KINDS)
def test_outputs_and_gradients_are_those_of_the_libraries(kind, bits, rank):
    network = mixture(kind, bits=bits, rank=rank)
    found = both_passes(network)
    torch.testing.assert_close(found, both_passes(use_library_experts(network, "eager")))


@pytest.mark.parametrize("elements", [1 << 10, 1 << 14, 1 << 20])
def test_only_chosen_experts_are_widened_and_only_a_few_at_once(monkeypatch, elements):
    def counting(codes, *rest, dequantize=frozen.dequantize):
        widened.append(codes.numel())
        return dequantize(codes, *rest)

    network, widened = mixture(bits=8, rank=4), []
    expected = network(TOKENS[:, :1]).logits
    monkeypatch.setattr(frozen, "_CPU_ELEMENTS", elements)
    monkeypatch.setattr(frozen, "dequantize", counting)
    torch.testing.assert_close(network(TOKENS[:, :1]).logits, expected)
    assert sum(widened) == 2 * sum(stack[0].numel() for stack in expert_weights(network))
    assert max(widened) <= elements


@pytest.mark.parametrize("kind", KINDS)
def test_no_widened_experts_are_kept_for_the_backward_pass(kind):
    network, kept = mixture(kind, bits=8, rank=2), []
    with torch.autograd.graph.saved_tensors_hooks(kept.append, lambda _: None):
        network(TOKENS, use_cache=False)
    largest = max(tensor.numel() for tensor in kept if not isinstance(tensor, frozen.FrozenWeight))
    assert largest < min(stack.numel() for stack in expert_weights(network))


@pytest.mark.parametrize(("bits", "rank"), [(32, 0), (8, 4)])
def test_experts_follow_mixed_precision(bits, rank):
    class Products(TorchDispatchMode):
        def __torch_dispatch__(self, op, types, args=(), kwargs=None):
            if op.overloadpacket.__name__ in ("mm", "_grouped_mm"):
                dtypes.add(args[0].dtype)
            return op(*args, **kwargs or {})

    network, dtypes = mixture(bits=bits, rank=rank), set()
    with Products(), torch.autocast("cpu", torch.bfloat16):
        both_passes(network)
    assert dtypes == {torch.bfloat16}


def test_the_untuned_model_ignores_the_adapters_of_experts():
    with Untuned(CausalLm(mixture(rank=4))).model() as untuned:
        torch.testing.assert_close(untuned(TOKENS), mixture()(TOKENS).logits)

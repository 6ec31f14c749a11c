"""Estimates of a transformer's memory, and how to fit its activations in a budget. Torch-free.

Forecasts and training use the same functions, so a forecast describes what a node will do.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.run import (
    AdamWSpec,
    OptimizerSpec,
    SgdSpec,
)
from murmura.protocols.run.model import LayeredModelSpec, Transformer
from murmura.protocols.run.optimizer import MuonSpec
from murmura.swarm.inputs.models.cut import Cut

LOSS_CHUNK_LOGITS: Final = 1 << 22
"""Few enough for a CPU's cache, and the least on any device."""
_GPU_CHUNK_LOGITS: Final = 1 << 27
"""Each chunk reads the whole head and produces a gradient of it, which limits a GPU's speed."""
_LOSS_SHARE: Final = 0.125
"""Of a GPU's room for activations. With less, chunks of logits would be too small for its speed."""
GPU_WIDENED_ELEMENTS: Final = 1 << 27
"""The frozen weights that a GPU widens at once."""
LEAN_BATCH_ELEMENTS: Final = 1 << 25
"""The weights of 16-bit experts that a GPU multiplies at once."""
GPU_SHARE: Final = 0.8
"""Of a GPU's free memory. The rest is left to fragmentation and to errors of the estimate."""
UNTUNED_BITS: Final = 16
OUTER_VECTORS: Final = 2
"""The shared weights and their momentum, which a member has beside its own model."""
_LOGIT_COPIES: Final = 3
"""Log probabilities, their gradient and that of the logits exist at the same time."""
_COPIED_BYTES_MAX: Final = 256 << 20
_WIDENED_BYTES_MAX: Final = 1 << 30
_SAMPLE_BYTES: Final = 64
_LEAN_BATCH_BYTES: Final = 8
"""Per element: a gathered momentum, its sum in float32, and that rounded again."""
_MUON_BYTES: Final = 20
_LEAN_BLOCK_BYTES: Final = 16
_BLOCK_ELEMENTS_MAX: Final = 1 << 22
"""A round converts the weights to float32 and back in blocks."""
_DRAWN_BYTES: Final = 16
"""`fill_uniform` takes 24 bytes per element, and the larger stack is two thirds of a layer."""
_LAYER_VECTORS: Final = 16
"""A layer's norms and biases, in multiples of its width. GPT-2 has 13."""
EMBEDDINGS: Final = {"embed_in", "embed_tokens", "embeddings", "word_embeddings", "wte"}
HEADS: Final = {"embed_out", "lm_head"}
"""The names of these modules in `transformers`, as LoRA targets."""
FROZEN_BITS: Final = {32: 32.0, 16: 16.0, 8: 8.25, 4: 4.25}
"""Including the scales of quantized blocks."""
NF4_BITS: Final = 4.5
"""Of published NF4, whose scales need float32."""


def whole(model: Transformer) -> Cut:
    return Cut(range(model.layers), is_first=True, is_last=True)


def parameters_of(model: Transformer, cut: Cut) -> int:
    """Count the parameters of a stage, without adapters."""
    if cut.is_first and cut.is_last:
        return model.parameters
    return model.layer_parameters * len(cut.layers) + _end_parameters(model, cut)


def trained_parameters(model: Transformer, cut: Cut) -> int:
    """Count those that are trained."""
    if model.lora is None:
        return parameters_of(model, cut)
    names = {target.rpartition(".")[2] for target in model.lora.targets}
    ends = cut.is_first * bool(names & EMBEDDINGS) + cut.is_last * bool(names & HEADS)
    per_end = model.lora.rank * (model.vocabulary + model.width)
    return layer_adapter_parameters(model, cut) + ends * per_end


def layer_adapter_parameters(model: Transformer, cut: Cut) -> int:
    """Count those of the adapters in the decoder layers, assuming layers like Llama's."""
    assert model.lora is not None
    features = model.layer_parameters // model.width
    routed = _expert_features(model)
    per_rank = min(7 * model.width + features - routed, 4 * model.width * len(model.lora.targets))
    per_layer = model.lora.rank * per_rank
    if model.lora.expert_targets:  # each expert has two; older runs do not state their number
        per_layer += (model.lora.expert_rank or model.lora.rank) * (
            routed + 2 * model.width * model.mixture.experts if model.mixture else 3 * features
        )
    return per_layer * len(cut.layers)


def frozen_bytes(model: Transformer, cut: Cut) -> int:
    """Return the size of the base model under adapters. Embedding and head are not quantized."""
    if model.lora is None:
        return 0
    layers = model.layer_parameters * len(cut.layers) * layer_bits(model)
    return int(layers + _end_parameters(model, cut) * max(16, model.base_bits)) // 8


def nf4_share(model: Transformer) -> float:
    """Return the share of the layers' weights that are published in NF4."""
    return min(1.0, model.nf4_parameters / (model.layer_parameters * model.layers))


def layer_bits(model: Transformer) -> float:
    """Return the mean bits of a frozen weight in the layers."""
    share = nf4_share(model)
    return share * NF4_BITS + (1 - share) * FROZEN_BITS[model.base_bits]


def widened_bytes(model: Transformer, cut: Cut) -> int:
    """Return the spare memory in which a CPU keeps a 16-bit base in float32; 0 if it never does.

    That saves a conversion in every product. Only a small model's memory is worth the time.
    """
    size = frozen_bytes(model, cut) if layer_bits(model) == 16 and not model.mixture else 0
    return size if size <= _WIDENED_BYTES_MAX else 0


def loading_bytes(model: Transformer) -> int:
    """Return the host memory for reading a mixture: about one layer's experts in 16 bits."""
    return 2 * model.width * _expert_features(model)


def untuned_bytes(model: Transformer, cut: Cut) -> int:
    """Return the size of a frozen copy of the pretrained weights. Adapters need none."""
    return 0 if model.lora else parameters_of(model, cut) * UNTUNED_BITS // 8


def optimizer_vectors(optimizer: OptimizerSpec) -> float:
    """Return the size of the optimizer state as a multiple of the parameters'; for Muon, at most."""
    match optimizer:
        case AdamWSpec(state_bits=8):
            return 0.53
        case SgdSpec():
            return 1.0
        case _:
            return 2.0


def lean_parameters(model: Transformer, optimizer: OptimizerSpec) -> int:
    """Count the parameters of 16-bit experts."""
    return model.mixture.parameters if optimizer.has_lean_experts and model.mixture else 0


def trained_bytes(model: Transformer, optimizer: OptimizerSpec) -> int:
    """Return the size of a whole model's trained parameters."""
    lean = lean_parameters(model, optimizer)
    return DTYPE_BYTES[model.dtype] * (trained_parameters(model, whole(model)) - lean) + 2 * lean


def lean_working_bytes(model: Transformer) -> int:
    """Return the temporaries of a pass or a step of 16-bit experts, and the trunk's 16-bit copy."""
    assert model.mixture is not None
    layer = model.mixture.parameters // model.layers
    matrix = layer // model.mixture.experts
    batch = min(layer, max(matrix, LEAN_BATCH_ELEMENTS))
    trunk = model.parameters - model.mixture.parameters
    blocks = _LEAN_BLOCK_BYTES * min(model.parameters, _BLOCK_ELEMENTS_MAX)
    return 2 * trunk + max(_LEAN_BATCH_BYTES * batch, _MUON_BYTES * matrix, blocks)


def lean_loading_bytes(model: Transformer) -> int:
    """Return the host memory for drawing initial weights: a second trunk, and one layer's experts."""
    assert model.mixture is not None
    experts = model.mixture.parameters
    return 4 * (model.parameters - experts) + _DRAWN_BYTES * experts // model.layers


def optimizer_bytes(model: Transformer, optimizer: OptimizerSpec) -> int:
    """Return the size of a whole model's optimizer state."""
    trained = trained_parameters(model, whole(model))
    size = DTYPE_BYTES[model.dtype]
    if not isinstance(optimizer, MuonSpec):
        return int(optimizer_vectors(optimizer) * size * trained)
    return trained_bytes(model, optimizer) + size * min(trained, _adam_parameters(model, optimizer))


def _adam_parameters(model: Transformer, optimizer: MuonSpec) -> int:
    """Count those that need a second moment: all but the hidden matrices."""
    if model.lora:
        return 0
    count = adam_trunk_parameters(model)
    if model.mixture and (optimizer.expert_scale or not optimizer.experts):
        count += model.mixture.parameters
    return count


def adam_trunk_parameters(model: Transformer) -> int:
    """Count, at most, those outside any experts that Muon leaves to Adam."""
    return _end_parameters(model, whole(model)) + _LAYER_VECTORS * model.layers * model.width


def temporary_bytes(model: Transformer, cut: Cut) -> int:
    """Return what autograd holds while it adds up the gradient of an embedding or a head."""
    if frozen_bytes(model, cut) or not (cut.is_first or cut.is_last):
        return 0
    return 3 * model.vocabulary * model.width * DTYPE_BYTES[model.dtype]


def gpu_activation_bytes(
    model: Transformer, cut: Cut, free_bytes: int, *, is_lean: bool = False
) -> int:
    """Return what activations may take of a GPU's own memory, once the gradients have theirs."""
    return max(0, int(GPU_SHARE * (free_bytes - gpu_working_bytes(model, cut, is_lean=is_lean))))


def gpu_working_bytes(model: Transformer, cut: Cut, *, is_lean: bool = False) -> int:
    """Return what a pass takes at any length: above all, 16-bit copies of the weights in use."""
    if is_lean:
        return lean_working_bytes(model) + temporary_bytes(model, cut) // 2
    copied = trained_parameters(model, cut)
    if model.lora and model.base_bits == 32:
        copied += parameters_of(model, cut)
    elif model.lora:
        copied += min(GPU_WIDENED_ELEMENTS, model.layer_parameters)
    # The embedding's half of the temporaries comes last, when the activations are gone.
    return 2 * copied + temporary_bytes(model, cut) // 2


def batch_bytes(model: LayeredModelSpec, sequences: int) -> int:
    """Return the size of a batch's inputs and targets, with the copies made while it is drawn."""
    token_bytes = DTYPE_BYTES[model.TOKENS]
    return sequences * (4 * token_bytes * model.context + _SAMPLE_BYTES)


def copied_bytes(vector_bytes: int) -> int:
    """Return the size of copies for rounds, peers and checkpoints. Large ones are files instead."""
    return min(5 * vector_bytes, _COPIED_BYTES_MAX)


@dataclass(frozen=True, slots=True)
class Savings:
    """Ways to trade time for memory. They change the result by rounding at most."""

    chunked_loss: bool = False
    recomputed_layers: int = 0
    chunk_logits: int = LOSS_CHUNK_LOGITS


@dataclass(frozen=True, slots=True)
class Activations:
    """What the backward pass of a stage needs. Sizes are bytes per token."""

    layers: int
    layer_bytes: int
    input_bytes: int
    """What remains of a layer that is recomputed."""
    logit_bytes: int
    can_save: bool

    @classmethod
    def of(cls, model: Transformer, cut: Cut) -> Activations:
        size = DTYPE_BYTES[model.dtype]
        return cls(
            layers=len(cut.layers),
            layer_bytes=size * (10 * model.width + 2 * _token_features(model)),
            input_bytes=size * model.width,
            logit_bytes=size * _LOGIT_COPIES * model.vocabulary * cut.is_last,
            can_save=model.can_recompute,
        )

    def in_mixed_precision(self) -> Activations:
        """Return the sizes under autocast. The layers' inputs and the loss stay in float32."""
        return replace(self, layer_bytes=self.layer_bytes // 2)

    def size(self, tokens: int, savings: Savings) -> int:
        """Return the peak size for a microbatch."""
        recomputed = savings.recomputed_layers
        # One more layer's worth holds temporaries, or the layer that is being recomputed.
        layers = (self.layers - recomputed + 1) * self.layer_bytes + recomputed * self.input_bytes
        logits = tokens * self.logit_bytes
        if savings.chunked_loss:
            logits = min(logits, 4 * _LOGIT_COPIES * savings.chunk_logits)
        return tokens * layers + logits

    def tokens_within(self, budget: int) -> int:
        """Return how many tokens fit without savings."""
        return budget // self.size(1, Savings())

    def recomputed_within(self, budget: int) -> int:
        """Return how many tokens fit on a GPU if every layer is recomputed."""
        least = Savings(chunked_loss=True, recomputed_layers=self.layers, chunk_logits=0)
        return int((1 - _LOSS_SHARE * bool(self.logit_bytes)) * budget) // self.size(1, least)

    def savings(self, tokens: int, budget: int, *, on_cpu: bool = True) -> Savings:
        """Return the fewest savings with which a microbatch fits, or all of them."""
        chunk = LOSS_CHUNK_LOGITS if on_cpu else self._gpu_chunk_logits(tokens, budget)
        if not self.can_save or tokens <= self.tokens_within(budget):
            return Savings()
        excess = self.size(tokens, Savings(chunked_loss=True, chunk_logits=chunk)) - budget
        layers = math.ceil(excess / (tokens * (self.layer_bytes - self.input_bytes)))
        layers = max(0, min(self.layers, layers))
        return Savings(chunked_loss=True, recomputed_layers=layers, chunk_logits=chunk)

    def _gpu_chunk_logits(self, tokens: int, budget: int) -> int:
        """The loss may take half of what remains if every layer is recomputed."""
        least = Savings(chunked_loss=True, recomputed_layers=self.layers, chunk_logits=0)
        fitting = (budget - self.size(tokens, least)) // 2 // (4 * _LOGIT_COPIES)
        return max(LOSS_CHUNK_LOGITS, min(fitting, _GPU_CHUNK_LOGITS))

    def size_within(self, tokens: int, budget: int) -> int:
        return self.size(tokens, self.savings(tokens, budget))


def microbatch_tokens(model: Transformer, budget: int | None, *, on_cpu: bool) -> int:
    """Return the token limit of a whole model's microbatch, which always has at least one sequence."""
    activations = Activations.of(model, whole(model))
    # Larger microbatches are no faster on a CPU.
    enough = min((1 << 24) // (model.layers * model.width), (1 << 26) // model.vocabulary)
    if budget is None:
        return enough
    if frozen_bytes(model, whole(model)):  # each microbatch widens all frozen weights again
        enough *= 2
    fitting = activations.tokens_within(budget)
    return min(fitting, enough) if on_cpu else fitting


def _expert_features(model: Transformer) -> int:
    """Return the parameters of a layer's experts per unit of width."""
    return model.mixture.parameters // (model.layers * model.width) if model.mixture else 0


def _token_features(model: Transformer) -> int:
    """Return the values that a layer's matrices compute for one token."""
    features = model.layer_parameters // model.width
    if (mixture := model.mixture) is None:
        return min(features, 32 * model.width)  # older runs do not say that they are mixtures
    routed = _expert_features(model)
    # Each chosen expert also gets its own copy of the token.
    return features - routed + mixture.active * (routed // mixture.experts + model.width)


def _end_parameters(model: Transformer, cut: Cut) -> int:
    ends = cut.is_first + cut.is_last
    if model.tied:
        ends = min(ends, 1)
    return ends * model.vocabulary * model.width

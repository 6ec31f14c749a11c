"""Builds a trainable `transformers` model from a directory, with its weights or from the seed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

import torch
from torch import Tensor, nn

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.sequences import PADDING
from murmura.swarm.inputs.huggingface.drawn import redraw
from murmura.swarm.inputs.huggingface.experts import route_experts
from murmura.swarm.inputs.huggingface.frozen import FrozenWeight, keep_widened
from murmura.swarm.inputs.huggingface.fused import fuse_adapters
from murmura.swarm.inputs.huggingface.gpu_layers import adapt_layers
from murmura.swarm.inputs.huggingface.loss import row_sums, token_losses
from murmura.swarm.inputs.huggingface.meta import meta_parameters
from murmura.swarm.inputs.huggingface.mixture import Balance, with_loss
from murmura.swarm.inputs.huggingface.narrow_products import narrow_products
from murmura.swarm.inputs.huggingface.norms import fuse_norms
from murmura.swarm.inputs.huggingface.packing import can_pack
from murmura.swarm.inputs.huggingface.recomputation import recomputing
from murmura.swarm.inputs.huggingface.stored import StoredTensors
from murmura.swarm.inputs.huggingface.streaming import stream_mapped, stream_to
from murmura.swarm.inputs.huggingface.weight_cache import WeightCache
from murmura.swarm.inputs.huggingface.weights import (
    Place,
    Tensors,
    Weights,
    checksum_of,
    fill,
    keeps_nf4,
    nf4_of,
    refuse_lacking,
)
from murmura.swarm.inputs.model_files.composite import TYPES, composite_name, text_name
from murmura.swarm.inputs.model_files.config import (
    config_error,
    counts_of,
    open_composite,
    open_config,
)
from murmura.swarm.inputs.model_files.extra import quietly
from murmura.swarm.inputs.model_files.folder import is_partial, weight_files
from murmura.swarm.inputs.model_files.formats import Format
from murmura.swarm.inputs.model_files.limits import check_buffers, limited_modules
from murmura.swarm.inputs.model_files.offline import offline
from murmura.swarm.inputs.models.contract import StageModule
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.inputs.models.footprint import Activations, Savings
from murmura.swarm.inputs.models.initial import forked_rng
from murmura.swarm.runtime.hosting.device import autocast_dtype, device_of, send

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

PREFIX: Final = "network."
"""Our prefix to the `transformers` parameter names."""
WHOLE: Final = Cut(range(0), is_first=True, is_last=True)
"""The whole model: both ends and all layers between them."""
_WIDENED_SHARE: Final = 0.125
_ANSWERS_MIN: Final = 2.0**-12
"""Minimum mean of answer tokens per sequence. No peer with valid data claims fewer."""


class CausalLm(StageModule):
    """A model or one stage. The first takes tokens (B, T); the last returns logits (B, T, vocabulary).

    Args:
      network: The part of the model that this stage holds.
    """

    def __init__(self, network: nn.Module, cut: Cut = WHOLE) -> None:
        super().__init__()
        self.network = network
        self.cut = cut
        self.activations: Activations | None = None
        """Their estimated size, which `activation_budget` limits."""
        self.balance: Balance | None = None
        self.load_untuned: Callable[[], CausalLm] | None = None
        """Builds a frozen copy with the pretrained weights, if training changes them."""
        self.initial_adapters: dict[str, Tensor] = {}
        """By their names in the network, if the run continues existing ones."""
        self.widened_bytes = 0
        """What keeping the frozen weights in float32 would add; 0 if they must stay as they are."""
        self.can_chunk = True
        self.is_fused = False

    def stream(self, device: torch.device, layers: int) -> None:
        if device.type == "cpu":
            self.streamed_layers = stream_mapped(self.network)
        else:
            self.streamed_layers = stream_to(self.network, device, layers)

    def fuse(self) -> None:
        self.is_fused = True
        if hasattr(self.network, "peft_config"):
            fuse_adapters(self.network)
        if device_of(self).type == "cpu":  # a GPU tests its kernel first
            fuse_norms(self.network)

    def adapt_to_gpu(self, may_round: Callable[[], bool]) -> None:
        if device_of(self).type != "cpu":
            adapt_layers(self.network, may_round)

    def packs_rows(self, length: int) -> bool:
        return can_pack(self.network.config, length)

    def use_spare_memory(self, spare_bytes: int) -> None:
        fits = 0 < self.widened_bytes <= _WIDENED_SHARE * spare_bytes
        if fits and device_of(self).type == "cpu" and not self.streamed_layers:
            keep_widened(self.network)

    def use_cpu_bfloat16(self) -> None:
        narrow_products(self.network, torch.bfloat16)

    def compilable(self) -> list[nn.Module]:
        """Attention depends on the packing, and compiled code would keep frozen weights widened.

        On a CPU, compiling the remaining parts gains nothing.
        """
        is_frozen = any(isinstance(weight, FrozenWeight) for weight in self.parameters())
        if is_frozen or device_of(self).type == "cpu":
            return []
        parts = (m for m in self.modules() if type(m).__name__.endswith(("MLP", "RMSNorm")))
        return [part for part in parts if "forward" not in vars(part)]  # those are fused already

    def savings(self, tokens: int) -> Savings:
        """Choose how a microbatch stays within the budget."""
        if self.activations is None or self.activation_budget is None:
            return Savings()
        device = device_of(self)
        on_cpu = device.type == "cpu"
        is_mixed = not on_cpu and autocast_dtype(device) is not None
        activations = self.activations.in_mixed_precision() if is_mixed else self.activations
        return activations.savings(tokens, self.activation_budget, on_cpu=on_cpu)

    def forward(self, x: Tensor) -> Tensor:
        """Map tokens or activations (B, T, width) to activations or logits."""
        with recomputing(self.network, self.savings(x.size(0) * x.size(1)).recomputed_layers):
            if self.cut.is_last:
                return cast("Tensor", self.network(**self.inputs(x), use_cache=False).logits)
            base = getattr(self.network, str(self.network.base_model_prefix))
            output = base(**self.inputs(x), **self.options())
        if self.balance is None or not torch.is_grad_enabled():
            return cast("Tensor", output.last_hidden_state)
        loss = self.sequence_weight * self._balance_losses(output, x).sum()
        return with_loss(output.last_hidden_state, loss)

    def loss(self, x: Tensor, targets: Tensor) -> Tensor:
        """Return each sequence's mean cross entropy in nats per token, (B,).

        For conversations (`swarm.inputs.data.sequences`), their mean is that over the step's answer tokens.
        """
        predicts = targets >= 0
        losses, output = token_losses(self, predicts, targets[predicts].long(), **self.inputs(x))
        rows = row_sums(losses, predicts) / targets.size(1) * _share_of_answers(targets)
        return self.with_balance(rows, output, x)

    def inputs(self, x: Tensor) -> dict[str, Any]:
        """Return tokens or activations as the network's argument."""
        return {"input_ids": _tokens(x)} if self.cut.is_first else {"inputs_embeds": x}

    def options(self) -> dict[str, bool]:
        """Return the network's arguments for training and validation."""
        if self.balance is None:
            return {"use_cache": False}
        return {"use_cache": False, "output_router_logits": torch.is_grad_enabled()}

    def with_balance(self, rows: Tensor, output: Any, x: Tensor) -> Tensor:
        """Add the gradient of the balance loss to the sequences' losses (B,), but not its value."""
        if self.balance is None or not torch.is_grad_enabled():
            return rows
        losses = self._balance_losses(output, x)
        return rows + (losses - losses.detach())

    def _balance_losses(self, output: Any, x: Tensor) -> Tensor:
        """Only tokens show padding. A pipeline has none if its microbatches are single sequences."""
        assert self.balance is not None
        counted = x != PADDING if self.cut.is_first else torch.ones(x.shape[:2], dtype=torch.bool)
        return self.balance.losses(output.router_logits, send(counted, device_of(self)))


def _tokens(x: Tensor) -> Tensor:
    """Return tokens as a model takes them, whether they are learned or not."""
    tokens = x.long()
    return torch.where(tokens < 0, ~tokens, tokens)


def _share_of_answers(targets: Tensor) -> Tensor:
    """Return the weight of each sequence's mean loss, (B,). It is 1 except for conversations."""
    first = targets[:, 0].int()
    answers = -first.view(torch.float32)
    return torch.where(first < 0, targets.size(1) / answers.clamp(min=_ANSWERS_MIN), 1.0)


@offline()
def build_whole(
    folder: Path,
    *,
    seed: int,
    tied: bool | None = None,
    files: int = 2,
    frozen_bits: int | None = None,
    place: Place | None = None,
) -> CausalLm:
    """Build a directory's model on the CPU, from the seed if it has no weights. Raises DataError.

    Args:
      tied: Whether to tie the embedding and the head. None follows the model's files.
      files: The run's `model.files`.
      frozen_bits: Freeze the weights and keep at most this many bits of each.
      place: See `fill`.
    """
    config = stored_config(folder, tied=tied, files=files)
    if not weight_files(folder, files):
        module = CausalLm(bare(config))
        redraw(module, CausalLm(bare(config, 1)), config, seed)
        return module.train()
    network = skeleton(config)
    cache = WeightCache.of(folder, counts_of(config)["layers"])
    fill(network, open_weights(folder, files, network), frozen_bits, place, cache)
    return CausalLm(network).train()


@offline()
def stored_config(folder: Path, *, tied: bool | None, files: int) -> PreTrainedConfig:
    """Like `open_config`. As in `transformers`, a stored head that differs is not tied by default."""
    config = open_config(folder, tied=tied)
    if tied is None and config.tie_word_embeddings and not is_partial(folder):
        paths = weight_files(folder, files)
        whole = open_composite(folder) or config
        if paths and Weights(paths, outline(whole), tied=True).has_own_head():
            return open_config(folder, tied=False)
    return config


@offline()
def skeleton(config: PreTrainedConfig) -> Any:
    """Build a model whose parameters are on the meta device. Its buffers are real. Raises DataError."""
    with meta_parameters():
        network: Any = bare(config)
    network.tie_weights()
    return network


@offline()
def open_weights(folder: Path, files: int, network: Any, *, partial: bool = False) -> Tensors:
    """Return the tensors for a whole network or a stage, to be read on demand. Raises DataError."""
    config = open_config(folder)
    paths = weight_files(folder, files, partial=partial)
    if not paths:
        raise DataError(f"{folder} has no weights")
    whole = open_composite(folder)
    names = list(network.state_dict())
    is_part = whole is not None and network.config.model_type != whole.model_type
    if whole is not None:
        config = whole
        outline(config)  # the run's limits have covered only the text model
    weights = Weights(paths, skeleton(config), tied=config.tie_word_embeddings)
    found: Tensors = weights
    needed = set(map(composite_name, names) if is_part else names)
    if not weights.covers(needed):
        # The library may split tensors or supply defaults. Otherwise it reports what is missing.
        loaded = _with_weights(config, paths, needed if partial else None)
        untie(loaded)
        found = loaded.state_dict()
    return _TextPart(found) if is_part else found


def check_weights(folder: Path, paths: list[Path]) -> None:
    """Compare the headers of a model's weight files with its config. Raises DataError."""
    weights, tensors = _text_tensors(folder, paths)
    weights.check(tensors)


def count_nf4(folder: Path, files: int) -> int:
    """Count the parameters that stay in their published NF4, from the headers. Raises DataError."""
    if Format.of(folder).method != "nf4":
        return 0
    if paths := weight_files(folder, files):
        weights, tensors = _text_tensors(folder, paths)
        if count := sum(each.numel() for name, each in tensors.items() if weights.keeps_nf4(name)):
            return count
    raise DataError(f"{folder} has no NF4 weights that fit its config, which announces them")


@offline()
def _text_tensors(folder: Path, paths: list[Path]) -> tuple[Weights, dict[str, Tensor]]:
    """Return the files' index, and the text model's tensors on the meta device."""
    whole = open_composite(folder)
    config = whole or open_config(folder)
    network = outline(config)
    tensors = {n: t for n, t in network.state_dict().items() if whole is None or text_name(n)}
    return Weights(paths, network, tied=config.tie_word_embeddings), tensors


@dataclass(frozen=True, slots=True)
class _TextPart:
    whole: Tensors

    def __getitem__(self, name: str) -> Tensor:
        return self.whole[composite_name(name)]

    def checksum(self, name: str) -> int:
        return checksum_of(self.whole, composite_name(name))

    def keeps_nf4(self, name: str) -> bool:
        return keeps_nf4(self.whole, composite_name(name))

    def nf4(self, name: str) -> FrozenWeight | None:
        return nf4_of(self.whole, composite_name(name))


def untie(network: Any) -> None:
    """Give the head its own matrix, initialized from the embedding."""
    output = network.get_output_embeddings()
    if output.weight is network.get_input_embeddings().weight:
        output.weight = nn.Parameter(output.weight.detach().clone())
    network.config.tie_word_embeddings = False


@offline()
def count_parameters(config: PreTrainedConfig) -> int:
    """Count a model's parameters without allocating them. Tied matrices count once."""
    return sum(parameter.numel() for parameter in outline(config).parameters())


def outline(config: PreTrainedConfig) -> nn.Module:
    """Build a model on the meta device. Raises DataError if it is beyond the limits for configs."""
    with torch.device("meta"), limited_modules():
        network = bare(config)
    check_buffers(network)
    return network


@offline()
def bare(config: PreTrainedConfig, torch_seed: int = 0) -> nn.Module:
    """Build a model with the library's own initial weights. Raises DataError."""
    from transformers import AutoModelForCausalLM, AutoModelForImageTextToText

    auto = AutoModelForImageTextToText if config.model_type in TYPES else AutoModelForCausalLM
    with forked_rng(torch_seed):
        try:
            network: Any = auto.from_config(config, dtype=torch.float32, trust_remote_code=False)
        except (ImportError, MemoryError):
            raise
        except Exception as error:  # many values are first used when the layers are built
            raise config_error(error, config.to_dict()) from error
    route_experts(network)
    return cast("nn.Module", network)


def _with_weights(
    config: PreTrainedConfig, files: list[Path], needed: set[str] | None = None
) -> nn.Module:
    """Load a model with the library. The files must have all its tensors, or the `needed` ones."""
    kind: Any = type(outline(config))
    tensors = StoredTensors(files).read_all()
    try:
        # Without a directory name, the library reads only what it is given.
        with quietly():
            network, told = kind.from_pretrained(
                None,
                config=config,
                state_dict=tensors,
                dtype=torch.float32,
                output_loading_info=True,
            )
    except (ValueError, RuntimeError, KeyError, TypeError) as error:
        raise DataError(
            f"the weights in {files[0].parent} do not fit their config: {str(error)[:200]}"
        ) from error
    lacking = [key for key in told["missing_keys"] if needed is None or key in needed]
    refuse_lacking(files[0].parent, lacking)
    return cast("nn.Module", network).train()

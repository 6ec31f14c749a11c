"""The GRPO step of examples/grpo.py, written out so that it is cheaper on a CPU than TRL's.

A prompt is read once for all of its samples, and samples with equal rewards, whose gradient is
zero, get no backward pass. All prompts have the same length.
"""

from __future__ import annotations

import functools
import runpy
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import torch
import torch.nn.functional as F
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from transformers import AutoModelForCausalLM, AutoTokenizer, DynamicCache

from benchmarks.grpo.sums import Sum

_MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
_EXAMPLE: Final = Path(__file__).parents[2] / "examples/grpo.py"
_PROMPT: Final = "<|im_start|>user\n{}<|im_end|>\n<|im_start|>assistant\n"
"""The chat template without its system turn, which would be half of the tokens."""
_TOKENS: Final = 16
_SAMPLES: Final = 4
_SCORED_AT_ONCE: Final = 64


@functools.cache
def load() -> tuple[Any, Any, Callable[[str, str], bool]]:
    """Return the base model, its tokenizer and the example's reward."""
    model = AutoModelForCausalLM.from_pretrained(_MODEL, dtype=torch.float32)
    for layer in model.modules():
        if isinstance(layer, nn.Linear):
            _pack(layer)
    return model, AutoTokenizer.from_pretrained(_MODEL), runpy.run_path(str(_EXAMPLE))["is_right"]


def _pack(layer: Any) -> None:
    """Sample with packed 16-bit weights, as published. Products stay float32, at twice the speed."""
    packed = torch.ops.quantized.linear_prepack_fp16(layer.weight.detach(), None)
    plain, fast = layer.forward, torch.ops.quantized.linear_dynamic_fp16
    layer.forward = lambda x: plain(x) if torch.is_grad_enabled() else fast(x, packed)


class Policy:
    """Adds adapters to the loaded model, so a process can have only one."""

    def __init__(self, seed: int, rate: float) -> None:
        base, self._tokenizer, self._is_right = load()
        torch.manual_seed(seed)
        lora = LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")
        self.model = get_peft_model(base, lora)
        self.adapters = [each for each in self.model.parameters() if each.requires_grad]
        self.optimizer = torch.optim.AdamW(self.adapters, rate, weight_decay=0.0, fused=True)
        for adapter in self.adapters:  # AdamW must also step when no sample has an advantage
            adapter.grad = torch.zeros_like(adapter)

    def step(self, sums: Sequence[Sum], generator: torch.Generator) -> float:
        """Take one optimizer step, and return the mean reward of its samples."""
        prompts, tokens, rewards = self._attempt(sums, generator)
        self.optimizer.zero_grad(set_to_none=False)
        self._backward(prompts, tokens, rewards)
        nn.utils.clip_grad_norm_(self.adapters, 1.0)
        self.optimizer.step()
        return float(rewards.mean())

    def score(self, sums: Sequence[Sum]) -> float:
        """Return the share of right samples."""
        generator = torch.Generator().manual_seed(0)
        batches = (sums[at : at + _SCORED_AT_ONCE] for at in range(0, len(sums), _SCORED_AT_ONCE))
        return float(torch.cat([self._attempt(batch, generator)[2] for batch in batches]).mean())

    def _attempt(
        self, sums: Sequence[Sum], generator: torch.Generator
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Return prompts (P, length), completions (P, samples, tokens) and rewards (P, samples)."""
        prompts = torch.tensor([self._tokenizer.encode(_PROMPT.format(s.question)) for s in sums])
        tokens = self._sample(prompts, generator).view(len(sums), _SAMPLES, _TOKENS)
        texts = (self._tokenizer.batch_decode(rows, skip_special_tokens=True) for rows in tokens)
        rewards = [
            [float(self._is_right(text, each.answer)) for text in samples]
            for each, samples in zip(sums, texts, strict=True)
        ]
        return prompts, tokens, torch.tensor(rewards)

    def _read(self, prompts: Tensor) -> tuple[Tensor, Any]:
        """Return the first token's logits and the attention cache, with a row for each sample."""
        cache = DynamicCache()
        logits = self.model(input_ids=prompts, cache=cache, logits_to_keep=1).logits
        cache.batch_repeat_interleave(_SAMPLES)
        return logits.repeat_interleave(_SAMPLES, 0), cache

    @torch.no_grad()
    def _sample(self, prompts: Tensor, generator: torch.Generator) -> Tensor:
        """Sample at temperature 1. Finished rows leave the batch, and are padded with end tokens."""
        end = self._tokenizer.eos_token_id
        tokens = torch.full((len(prompts) * _SAMPLES, _TOKENS), end)
        draws = torch.rand(tokens.shape, generator=generator)
        active = torch.arange(len(tokens))
        logits, cache = self._read(prompts)
        for at in range(_TOKENS):
            cumulative = logits[:, -1].softmax(-1).cumsum(-1)
            chosen = torch.searchsorted(cumulative, draws[active, at, None] * cumulative[:, -1:])
            tokens[active, at] = chosen[:, 0]
            continues = chosen[:, 0] != end
            if at == _TOKENS - 1 or not continues.any():
                break
            if not continues.all():
                active = active[continues]
                cache.batch_select_indices(continues)
            logits = self.model(input_ids=chosen[continues], cache=cache).logits
        return tokens

    def _backward(self, prompts: Tensor, tokens: Tensor, rewards: Tensor) -> None:
        """TRL's default loss. Each sample is used once, so its probability ratio is 1."""
        advantages = (rewards - rewards.mean(1, True)) / (rewards.std(1, keepdim=True) + 1e-4)
        is_end = (tokens == self._tokenizer.eos_token_id).int()
        counts = is_end.cumsum(-1) == is_end  # up to and including the first end token
        weights = advantages[..., None] * counts / counts.sum()
        teaches = advantages.any(1)
        if not teaches.any():
            return
        length = max(2, int(counts[teaches].sum(-1).max()))
        tokens, weights = (each[teaches, :, :length].flatten(0, 1) for each in (tokens, weights))
        first, cache = self._read(prompts[teaches])
        logits = torch.cat([first, self.model(input_ids=tokens[:, :-1], cache=cache).logits], 1)
        losses = F.cross_entropy(logits.flatten(0, 1), tokens.flatten(), reduction="none")
        torch.autograd.backward(losses @ weights.flatten())

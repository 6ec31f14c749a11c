"""The same LoRA steps and answers with transformers and peft. Steps have a process of their own."""

from __future__ import annotations

import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F

from benchmarks.memory.watching import GB, peak_bytes


def measure_peft(model: Path, *, quantized: bool, context: int, threads: int) -> dict[str, Any]:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(_train, model, quantized, context, threads).result()


@torch.no_grad()
def complete_with_peft(
    base: Path, adapters: Path, prompt: str, tokens: int, threads: int
) -> dict[str, Any]:
    """Return the greedy text on a 4-bit base, and its log probability with and without the adapters."""
    from peft import PeftModel
    from transformers import AutoTokenizer

    torch.set_num_threads(threads)
    tokenizer = AutoTokenizer.from_pretrained(base)
    # In evaluation mode, bitsandbytes computes in bfloat16 on CPUs that can. There is no dropout.
    model = PeftModel.from_pretrained(_load(base, torch.float32, quantized=True), adapters).train()
    inputs = tokenizer(prompt, return_tensors="pt")
    started_s = time.perf_counter()
    output = model.generate(**inputs, max_new_tokens=tokens, do_sample=False)
    seconds = time.perf_counter() - started_s
    answer = output[0, inputs.input_ids.size(1) :]

    def log_probability() -> float:
        logits = model(output[:, :-1], logits_to_keep=len(answer)).logits[0]
        return round(-float(F.cross_entropy(logits, answer, reduction="sum")), 4)

    with model.disable_adapter():
        untuned = log_probability()
    return {
        "text": tokenizer.decode(answer, skip_special_tokens=True),
        "log_probability": log_probability(),
        "log_probability_without_adapters": untuned,
        "seconds": round(seconds, 1),
    }


def _load(folder: Path, dtype: torch.dtype, *, quantized: bool) -> Any:
    from transformers import AutoModelForCausalLM, BitsAndBytesConfig

    nf4 = BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=dtype
    )
    return AutoModelForCausalLM.from_pretrained(
        folder, dtype=dtype, device_map="cpu", quantization_config=nf4 if quantized else None
    )


def _train(folder: Path, quantized: bool, context: int, threads: int) -> dict[str, Any]:
    from peft import LoraConfig, get_peft_model

    torch.set_num_threads(threads)
    # bfloat16 halves the weights, but a CPU without hardware for it would need hours.
    slowdown = _product_seconds(torch.bfloat16) / _product_seconds(torch.float32)
    dtype = torch.bfloat16 if slowdown < 3 else torch.float32
    model = _load(folder, dtype, quantized=quantized)
    model.gradient_checkpointing_enable({"use_reentrant": False})
    model = get_peft_model(
        model, LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")
    ).train()
    optimizer = torch.optim.AdamW(p for p in model.parameters() if p.requires_grad)
    loading = peak_bytes(os.getpid())
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    tokens = torch.randint(model.config.vocab_size, (1, context))
    seconds = []
    for _ in range(2):
        started_s = time.perf_counter()
        model(tokens, labels=tokens, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        seconds.append(time.perf_counter() - started_s)
    training = peak_bytes(os.getpid())
    return {
        "peak_gb": round(max(loading, training) / GB, 3),
        "peak_after_loading_gb": round(training / GB, 3),
        "tokens_per_second": round(context / min(seconds), 1),
        "dtype": str(dtype).removeprefix("torch."),
        "bfloat16_slowdown": round(slowdown, 1),
    }


def _product_seconds(dtype: torch.dtype) -> float:
    """Time the forward and backward products of a linear layer."""
    x = torch.ones(256, 1024, dtype=dtype)
    weight = torch.ones(1024, 1024, dtype=dtype)
    seconds = []
    for _ in range(2):
        started_s = time.perf_counter()
        torch.mm(x @ weight.T, weight)
        seconds.append(time.perf_counter() - started_s)
    return min(seconds)

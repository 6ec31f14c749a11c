"""The same LoRA steps with transformers, peft and gradient checkpointing, in a process of their own."""

from __future__ import annotations

import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import torch

from benchmarks.memory.watching import GB, peak_bytes


def measure_peft(model: Path, *, quantized: bool, context: int, threads: int) -> dict[str, Any]:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(_train, model, quantized, context, threads).result()


def _train(folder: Path, quantized: bool, context: int, threads: int) -> dict[str, Any]:
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, BitsAndBytesConfig

    torch.set_num_threads(threads)
    # bfloat16 halves the weights, but a CPU without hardware for it would need hours.
    slowdown = _product_seconds(torch.bfloat16) / _product_seconds(torch.float32)
    dtype = torch.bfloat16 if slowdown < 3 else torch.float32
    nf4 = BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=dtype
    )
    model = AutoModelForCausalLM.from_pretrained(
        folder, dtype=dtype, device_map="cpu", quantization_config=nf4 if quantized else None
    )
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

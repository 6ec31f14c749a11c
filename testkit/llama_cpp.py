"""Compare a GGUF export in llama.cpp with a safetensors export in `transformers`."""

from __future__ import annotations

import math
import re
import shutil
import subprocess
import tempfile
import tomllib
from pathlib import Path
from typing import Final

import torch

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.protocols.run import HuggingFaceSpec, run_from_plain
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.inputs.tokenizers.loading import start_tokens
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model

_PROGRAM: Final = "llama-perplexity"
_TEXT: Final = Path(__file__).parents[1] / "docs/contributing/extending.md"
_CONTEXT: Final = 256
_CHUNKS: Final = 4
_ATTEMPTS: Final = 5
_EXACT_CACHE: Final = ("-ctk", "f32", "-ctv", "f32", "-fa", "off")
"""The rounding of a 16-bit KV cache can change a mixture's choice of experts."""


def gguf_perplexity_ratio(model_folder: Path) -> float | None:
    """Export a model with random adapters both ways and compare. None without llama.cpp on PATH."""
    if shutil.which(_PROGRAM) is None:
        return None
    run = run_from_plain(tomllib.loads(run_file_for(str(_TEXT), model=str(model_folder), rank=4)))
    assert isinstance(run.model, HuggingFaceSpec)
    generator = torch.Generator().manual_seed(0)
    adapters = {
        name: value.detach() + 0.01 * torch.randn(value.shape, generator=generator)
        for name, value in build_stage(run.model, 1, 0, 0).named_parameters()
        if value.requires_grad
    }
    with tempfile.TemporaryDirectory() as scratch:
        file = Path(scratch, "model.gguf")
        folder = Path(scratch, "merged")
        for path in (file, folder):
            save_model(path, run, adapters, describe(run, 0), merge=True)
        return perplexity_ratio(file, folder, _TEXT.read_text("utf-8").strip())


def perplexity_ratio(file: Path, folder: Path, text: str) -> float:
    """Divide llama.cpp's perplexity by that of `transformers`. Each tokenizes the text itself."""
    options = f"-c {_CONTEXT} -b {_CONTEXT} --chunks {_CHUNKS + 1} -t 1 --no-escape".split()
    command = [_PROGRAM, "-m", str(file), "-p", text, *options, *_EXACT_CACHE]
    # The program can exit before its last output is flushed, so read the last but one running mean.
    for _ in range(_ATTEMPTS):
        result = subprocess.run(command, capture_output=True, timeout=900)
        if found := re.search(rb"\[%d\]([\d.]+)," % _CHUNKS, result.stdout):
            return float(found[1]) / _reference_perplexity(folder, text)
        if result.returncode:
            break
    raise RuntimeError(f"{_PROGRAM} failed: {result.stderr[-2000:].decode(errors='replace')}")


@torch.no_grad()
def _reference_perplexity(folder: Path, text: str) -> float:
    """As in llama.cpp, each chunk starts with any BOS, and only its second half is scored."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(folder)
    network = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    chunks = torch.tensor(tokenizer.encode(text)[: _CHUNKS * _CONTEXT]).view(_CHUNKS, _CONTEXT)
    for start in start_tokens(tokenizer):
        chunks[:, 0] = start
    labels = chunks.clone()
    labels[:, : _CONTEXT // 2 + 1] = -100
    return math.exp(network(chunks, labels=labels).loss)

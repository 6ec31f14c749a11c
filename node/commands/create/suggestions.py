"""Chat models for a user who has not chosen one. None of them needs a Hugging Face account."""

from __future__ import annotations

from typing import Final

from murmura.node.stored.forecast.memory import Memory

TRIAL_MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
QLORA_GB: Final = {
    "Qwen/Qwen2.5-0.5B-Instruct": 1.7,
    "Qwen/Qwen3-1.7B": 3.0,
    "HuggingFaceTB/SmolLM3-3B": 4.0,
    "ibm-granite/granite-3.3-8b-instruct": 7.1,
    "allenai/Olmo-3.1-32B-Instruct": 23.0,
}
"""The least memory for each, as in the manual's table of models."""
_CPU_GB_MAX: Final = 3.0
"""A larger model would fit, but a CPU would train it for days."""


def suggested_models(memory: Memory) -> str:
    """List a model for a trial, and the two largest that suit this machine."""
    room_gb = memory.gpu_bytes / 2**30 or min(memory.host_bytes / 2**30, _CPU_GB_MAX)
    fitting = [
        f"{name} (from {gb:g} GB of memory)" for name, gb in QLORA_GB.items() if gb <= room_gb
    ]
    heading = f"models that suit this machine's {'GPU' if memory.gpu_bytes else 'CPU'}:"
    return "\n    ".join([heading, f"{TRIAL_MODEL} (the fastest, for a trial)", *fitting[-2:]])

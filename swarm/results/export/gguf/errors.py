"""The refusal of a model that llama.cpp would compute differently, or not load."""

from murmura.swarm.inputs.data.errors import DataError


def unsupported(what: str) -> DataError:
    return DataError(
        f"GGUF export covers Llama, Mistral, Qwen2, Qwen3 and Qwen3-MoE models, but not {what[:120]}: use"
        " `murmura export DIR` (`murmura export DIR --merged` for a LoRA run), then llama.cpp's"
        " convert_hf_to_gguf.py"
    )

"""Tiny stand-ins for the model families that people tune: architecture, tokenizer and template."""

from __future__ import annotations

import copy
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from testkit.swarm.huggingface.folders import LETTER, transformers

TEMPLATES = Path(__file__).parents[1] / "data" / "chat" / "templates"
_CORPUS = [LETTER, "What is the answer?\n\nThe answer is 42.\n\n", "system user assistant model"]
_MERGES = 80
_COMMON = {"hidden_size": 32, "num_hidden_layers": 3, "num_attention_heads": 4,
           "max_position_embeddings": 512, "initializer_range": 0.1}  # fmt: skip
_GQA = {"intermediate_size": 64, "num_key_value_heads": 2, "head_dim": 8}
_TIED = _GQA | {"tie_word_embeddings": True}
_GEMMA = _TIED | {"sliding_window": 8, "query_pre_attn_scalar": 12}
_LLAMA3_ROPE = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0,
                "high_freq_factor": 4.0, "original_max_position_embeddings": 64}  # fmt: skip


@dataclass(frozen=True)
class Family:
    model_type: str
    config: dict[str, Any]
    tokenizer_class: str = "LlamaTokenizer"
    byte_level: bool = False
    bos: str | None = "<s>"
    eos: str = "</s>"
    pad: str | None = None
    adds_bos: bool = True
    special: tuple[str, ...] = ()
    added: tuple[str, ...] = ()
    """Added tokens that are not marked as special."""
    stops: tuple[str, ...] = ()
    """Further tokens in the config's `eos_token_id`."""


_GEMMA_TOKENS: dict[str, Any] = {
    "tokenizer_class": "GemmaTokenizer", "bos": "<bos>", "eos": "<eos>", "pad": "<pad>",
    "special": ("<mask>", "<start_of_turn>", "<end_of_turn>"),
}  # fmt: skip
_R1_BOS, _R1_EOS, _R1_USER, _R1_ASSISTANT = (
    f"<\uff5c{name}\uff5c>"
    for name in ("begin▁of▁sentence", "end▁of▁sentence", "User", "Assistant")
)
FAMILIES = {
    "llama2": Family("llama", _GQA | {"num_key_value_heads": 4}),
    "llama3": Family(
        "llama", _TIED | {"rope_theta": 500000.0, "rope_scaling": _LLAMA3_ROPE},
        "PreTrainedTokenizerFast", byte_level=True, bos="<|begin_of_text|>", eos="<|eot_id|>",
        special=("<|start_header_id|>", "<|end_header_id|>"), stops=("<|end_of_text|>", "<|eom_id|>"),
    ),
    "mistral": Family(
        "mistral", _GQA | {"sliding_window": 8},
        special=("[INST]", "[/INST]", "[TOOL_CALLS]", "[AVAILABLE_TOOLS]", "[/AVAILABLE_TOOLS]",
                 "[TOOL_RESULTS]", "[/TOOL_RESULTS]"),
    ),
    "mixtral": Family(
        "mixtral", _GQA | {"num_local_experts": 4, "num_experts_per_tok": 2,
                           "output_router_logits": True, "router_aux_loss_coef": 0.02},
    ),
    "qwen3": Family(
        "qwen3", _TIED | {"head_dim": 16}, "Qwen2Tokenizer", byte_level=True,
        bos=None, eos="<|im_end|>", pad="<|endoftext|>", adds_bos=False, special=("<|im_start|>",),
        added=("<think>", "</think>", "<tool_call>", "</tool_call>"), stops=("<|endoftext|>",),
    ),
    "r1_distill": Family(
        "qwen2", _GQA, "LlamaTokenizerFast", byte_level=True, bos=_R1_BOS, eos=_R1_EOS, pad=_R1_EOS,
        added=(_R1_USER, _R1_ASSISTANT, "<think>", "</think>"),
    ),
    "gemma2": Family(
        "gemma2", _GEMMA | {"attn_logit_softcapping": 5.0, "final_logit_softcapping": 3.0},
        **_GEMMA_TOKENS,
    ),
    "gemma3": Family(
        "gemma3_text", _GEMMA | {"sliding_window_pattern": 2, "rope_local_base_freq": 50.0,
                                 "rope_scaling": {"rope_type": "linear", "factor": 8.0}},
        **_GEMMA_TOKENS, stops=("<end_of_turn>",),
    ),
    "smollm2": Family(
        "llama", _TIED, "GPT2Tokenizer", byte_level=True, bos="<|im_start|>", eos="<|im_end|>",
        pad="<|im_end|>", adds_bos=False, special=("<|endoftext|>",),
    ),
    "gpt2": Family(
        "gpt2", {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0}, "GPT2Tokenizer",
        byte_level=True, bos="<|endoftext|>", eos="<|endoftext|>", adds_bos=False,
    ),
}  # fmt: skip


def write_family(name: str, folder: Path, **config: Any) -> Path:
    """Write a model directory with seeded weights. `config` overrides the family's settings."""
    import torch

    family = FAMILIES[name]
    ids = write_tokenizer(name, folder)
    stops = [ids[token] for token in (*family.stops, family.eos)]
    tokens = {
        "vocab_size": len(ids),
        "bos_token_id": ids.get(family.bos),
        "eos_token_id": stops if family.stops else stops[0],
        "pad_token_id": ids.get(family.pad),
    }
    values = copy.deepcopy(_COMMON | tokens | family.config | config)
    settings = transformers.CONFIG_MAPPING[family.model_type](**values)
    with torch.random.fork_rng():
        torch.manual_seed(0)
        transformers.AutoModelForCausalLM.from_config(settings).save_pretrained(folder)
    return folder


def write_tokenizer(name: str, folder: Path) -> dict[str, int]:
    """Write a family's tokenizer files, including its template, and return the vocabulary."""
    from tokenizers import processors

    family = FAMILIES[name]
    gemma = family.tokenizer_class == "GemmaTokenizer"
    tokenizer = _byte_level() if family.byte_level else _metaspace(prefix_space=not gemma)
    unknown = None if family.byte_level else "<unk>"
    special = (unknown, family.bos, family.eos, family.pad, *family.special, *family.stops)
    tokenizer.add_special_tokens([token for token in special if token])
    tokenizer.add_tokens(list(family.added))
    if family.adds_bos:
        tokenizer.post_processor = processors.TemplateProcessing(
            single=[family.bos, "$A"],
            special_tokens=[(family.bos, tokenizer.token_to_id(family.bos))],
        )
    settings = {
        "tokenizer_class": family.tokenizer_class,
        "add_bos_token": family.adds_bos,
        "bos_token": family.bos,
        "eos_token": family.eos,
        "pad_token": family.pad,
        "unk_token": unknown,
    }
    if (template := TEMPLATES / f"{name}.jinja").exists():
        settings["chat_template"] = template.read_text()
    folder.mkdir(parents=True, exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    return tokenizer.get_vocab()


def _byte_level() -> Any:
    from tokenizers import decoders, pre_tokenizers

    splitter = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer = _trained(splitter, splitter.alphabet())
    tokenizer.decoder = decoders.ByteLevel()
    return tokenizer


def _metaspace(*, prefix_space: bool) -> Any:
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    printable = [chr(code) for code in range(33, 127)]
    trained = json.loads(_trained(pre_tokenizers.Metaspace(), printable).to_str())["model"]
    pieces = ["<unk>", *(f"<0x{byte:02X}>" for byte in range(256)), *trained["vocab"]]
    vocabulary = {piece: index for index, piece in enumerate(pieces)}
    merges = [tuple(pair) for pair in trained["merges"] if "\n" not in "".join(pair)]
    tokenizer = Tokenizer(models.BPE(vocabulary, merges, unk_token="<unk>", byte_fallback=True))
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(
        prepend_scheme="first" if prefix_space else "never", split=False
    )
    steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()]
    tokenizer.decoder = decoders.Sequence([*steps, decoders.Strip(" ", left=int(prefix_space))])
    return tokenizer


def _trained(splitter: Any, alphabet: list[str]) -> Any:
    from tokenizers import Tokenizer, models, trainers

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = splitter
    trainer = trainers.BpeTrainer(
        vocab_size=len(alphabet) + _MERGES, initial_alphabet=alphabet, show_progress=False
    )
    tokenizer.train_from_iterator(_CORPUS, trainer)
    return tokenizer

"""Model folders as `save_pretrained` writes them: tiny, with random weights, and a tokenizer made on the spot."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

transformers = pytest.importorskip(
    "transformers", reason="the extra `huggingface` is not installed"
)
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers  # noqa: E402

VOCABULARY = 300
SIZES: dict[str, Any] = {
    "vocab_size": VOCABULARY,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "max_position_embeddings": 64,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
LETTER = "Dear friend, the apples are ripe and the geese fly south again. Yours, Ann\n"
RESERVED = ("<|glad|>", "<|sad|>", "<|spare|>", "<|end|>")


def make_tokenizer() -> Tokenizer:
    """Return a tokenizer over bytes, with some words of `LETTER`."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=VOCABULARY,
        special_tokens=["<pad>", "<s>", "</s>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator([LETTER], trainer)
    return tokenizer


def make_folder(
    folder: Path, *, kind: str = "llama", weights: bool = True, seed: int = 0, **config: Any
) -> Path:
    """Write a model folder; without weights there are config and tokenizer alone."""
    import torch

    folder.mkdir(parents=True, exist_ok=True)
    settings = transformers.CONFIG_MAPPING[kind](**SIZES | config)
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        model = transformers.AutoModelForCausalLM.from_config(settings)
    if weights:
        model.save_pretrained(folder)
    else:
        settings.save_pretrained(folder)
    fast = transformers.PreTrainedTokenizerFast(
        tokenizer_object=make_tokenizer(), eos_token="</s>", bos_token="<s>", pad_token="<pad>"
    )
    fast.save_pretrained(folder)
    return folder


def write_letters(folder: Path, count: int = 200) -> Path:
    """Write a folder of texts that such a model learns in some dozen steps."""
    folder.mkdir(parents=True, exist_ok=True)
    for index in range(4):
        (folder / f"{index}.txt").write_text(LETTER * (count // 4))
    return folder


def make_reserved(folder: Path, untrained: Sequence[str] = RESERVED, **config: Any) -> Path:
    """Write a model that has the tokens of `add_reserved`."""
    add_reserved(make_folder(folder, **{"max_position_embeddings": 256} | config), untrained)
    return folder


def add_reserved(folder: Path, untrained: Sequence[str] = RESERVED) -> tuple[int, ...]:
    """Add the special tokens `RESERVED`, and return their IDs. The untrained ones share one row."""
    import torch

    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens(list(RESERVED), special_tokens=True)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    with torch.no_grad(), torch.random.fork_rng():
        torch.manual_seed(1)
        model.resize_token_embeddings(len(tokenizer) + 16, mean_resizing=False)
        for end in (model.get_input_embeddings(), model.get_output_embeddings()):
            end.weight[tokenizer.convert_tokens_to_ids(list(untrained))] = end.weight[-1].clone()
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return tuple(tokenizer.convert_tokens_to_ids(list(RESERVED)))

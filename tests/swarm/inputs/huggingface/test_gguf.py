"""A GGUF file becomes a folder with the same model and tokenizer."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
import torch

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.gguf import unpack_gguf
from murmura.swarm.inputs.huggingface.network import build_whole
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.inputs.model_files.folder import GGUF_SUFFIX, read_json
from murmura.swarm.inputs.tokenizers.loading import open_tokenizer
from testkit.swarm.huggingface.folders import LETTER, SIZES, make_folder
from tests.swarm.inputs.huggingface.runs import TOKENS
from tests.swarm.results.export.saving import export

gguf = pytest.importorskip("gguf", reason="the extra `huggingface` is not installed")

HEADS, KEY_HEADS = SIZES["num_attention_heads"], SIZES["num_key_value_heads"]
NAMES = {
    "model.embed_tokens": "token_embd",
    "model.norm": "output_norm",
    "input_layernorm": "attn_norm",
    "post_attention_layernorm": "ffn_norm",
    "self_attn.o_proj": "attn_output",
    **{f"self_attn.{kind}_proj": f"attn_{kind}" for kind in "qkv"},
    **{f"mlp.{kind}_proj": f"ffn_{kind}" for kind in ("gate", "up", "down")},
}


def write_gguf(folder: Path, file: Path) -> Path:
    """Write a Llama with tied matrices as llama.cpp's converter does."""
    writer = gguf.GGUFWriter(file, "llama")
    writer.add_block_count(SIZES["num_hidden_layers"])
    writer.add_context_length(SIZES["max_position_embeddings"])
    writer.add_embedding_length(SIZES["hidden_size"])
    writer.add_feed_forward_length(SIZES["intermediate_size"])
    writer.add_head_count(HEADS)
    writer.add_head_count_kv(KEY_HEADS)
    writer.add_rope_dimension_count(SIZES["head_dim"])
    writer.add_rope_freq_base(10000.0)
    writer.add_layer_norm_rms_eps(1e-6)
    writer.add_vocab_size(SIZES["vocab_size"])
    model = json.loads((folder / "tokenizer.json").read_text())["model"]
    writer.add_tokenizer_model("gpt2")
    tokens = sorted(model["vocab"], key=model["vocab"].get)
    writer.add_token_list(tokens)
    writer.add_token_types(
        [3 if token.startswith("<") and len(token) > 1 else 1 for token in tokens]
    )
    writer.add_token_merges([" ".join(pair) for pair in model["merges"]])
    writer.add_bos_token_id(1)
    writer.add_eos_token_id(2)
    for name, tensor in build_whole(folder, seed=0).network.named_parameters():
        for theirs, ours in NAMES.items():
            name = name.replace(theirs, ours)
        values = tensor.detach().numpy()
        heads = {"attn_q": HEADS, "attn_k": KEY_HEADS}.get(name.split(".")[-2])
        if heads:  # llama.cpp pairs the numbers that turn otherwise
            rows = values.reshape(heads, 2, -1, values.shape[1]).swapaxes(1, 2)
            values = np.ascontiguousarray(rows.reshape(values.shape))
        writer.add_tensor(name.replace("model.layers.", "blk."), values)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return file


def test_it_is_the_same_model_in_a_folder_beside_the_file(tmp_path: Path) -> None:
    source = make_folder(tmp_path / "source", tie_word_embeddings=True, rms_norm_eps=1e-6)
    folder = unpack_gguf(write_gguf(source, tmp_path / f"tiny.F32{GGUF_SUFFIX}"))
    assert folder == tmp_path / "tiny.F32"
    with torch.no_grad():
        wanted = build_whole(source, seed=0)(TOKENS)
        torch.testing.assert_close(build_whole(folder, seed=0)(TOKENS), wanted, atol=0.05, rtol=0)
    encoded = [open_tokenizer(place).encode(LETTER).ids for place in (source, folder)]
    assert encoded[0] == encoded[1]
    assert describe(folder) == describe(unpack_gguf(tmp_path / f"tiny.F32{GGUF_SUFFIX}"))


def test_what_is_no_such_file_is_refused(tmp_path: Path) -> None:
    file = tmp_path / f"letter{GGUF_SUFFIX}"
    file.write_text(LETTER)
    with pytest.raises(DataError, match="unpacked"):
        unpack_gguf(file)
    assert not (tmp_path / "letter").exists()


def test_its_export_has_the_legacy_rope_base(tmp_path: Path) -> None:
    source = make_folder(tmp_path / "source", tie_word_embeddings=True)
    export(unpack_gguf(write_gguf(source, tmp_path / f"tiny{GGUF_SUFFIX}")), tmp_path / "tuned")
    assert read_json(tmp_path / "tuned" / "config.json")["rope_theta"] == 10000

"""Tokenizers for comparisons with llama.cpp."""

import json


def with_all_merges(base):
    """Published SentencePiece tokenizers have a merge for every piece; the stand-ins omit some."""
    from transformers.convert_slow_tokenizer import generate_merges

    data = json.loads((base / "tokenizer.json").read_text())
    if data["model"]["byte_fallback"]:
        data["model"]["merges"] = generate_merges(data["model"]["vocab"], None)
        (base / "tokenizer.json").write_text(json.dumps(data))
    return base

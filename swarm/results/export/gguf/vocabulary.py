"""A tokenizer in llama.cpp's terms.

GGUF only names one of llama.cpp's built-in algorithms. A tokenizer that matches none is refused,
because the file would load and then give worse answers.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from typing import Any, Final

from murmura.swarm.inputs.tokenizers.loading import start_tokens
from murmura.swarm.results.export.gguf.errors import unsupported

_WORDS: Final = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|"
_REST: Final = r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
_UPPER: Final = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]"
_LOWER: Final = r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
_TEKKEN: Final = rf"{_UPPER}*{_LOWER}+|{_UPPER}+{_LOWER}*|\p{{N}}" + _REST.replace(
    r"[\r\n]*", r"[\r\n/]*"
)
_SPLITTERS: Final[dict[tuple[str, ...], str]] = {
    ("gpt-2",): "gpt-2",
    ("digits", "gpt-2"): "smollm",
    (_WORDS + r"\p{N}" + _REST, "bytes"): "qwen2",
    (_WORDS + r"\p{N}{1,3}" + _REST, "bytes"): "smaug-bpe",
    (_WORDS + r"\p{N}{1,3}" + _REST, "bytes", "ignore_merges"): "llama-bpe",
    (_TEKKEN, "bytes", "ignore_merges"): "tekken",
}
"""The steps of a byte-level tokenizer, and llama.cpp's name for them."""
_SPACE_PREFIX: Final[dict[tuple[str, ...], bool]] = {
    ("metaspace",): False,
    ("prefix", "metaspace"): True,
}
"""The steps of a SentencePiece tokenizer."""
_BYTES: Final = frozenset(f"<0x{byte:02X}>" for byte in range(256))


def add_vocabulary(writer: Any, backend: Any, size: int, shown: Collection[int] = ()) -> None:
    """Add a `tokenizers.Tokenizer`, padded to the embedding's size. Raises DataError.

    Args:
      shown: the special tokens that llama.cpp must not remove from answers.
    """
    from gguf import TokenType

    data = json.loads(backend.to_str())
    model = data["model"]
    steps = (*_steps(data["normalizer"]), *_steps(data["pre_tokenizer"]))
    if model["type"] != "BPE" or model["continuing_subword_prefix"] or model["end_of_word_suffix"]:
        raise unsupported("this kind of tokenizer")
    if model["ignore_merges"]:
        steps += ("ignore_merges",)
    known = {index: (text, TokenType.NORMAL) for text, index in model["vocab"].items()}
    for added in data["added_tokens"]:
        is_hidden = added["special"] and added["id"] not in shown
        kind = TokenType.CONTROL if is_hidden else TokenType.USER_DEFINED
        known[added["id"]] = (added["content"], kind)
    entries = [known.get(index, (f"[PAD{index}]", TokenType.UNUSED)) for index in range(size)]
    if steps in _SPLITTERS and model["merges"]:
        writer.add_tokenizer_model("gpt2")
        writer.add_tokenizer_pre(_SPLITTERS[steps])
        writer.add_token_merges([" ".join(pair) for pair in model["merges"]])
    elif steps in _SPACE_PREFIX and model["vocab"].keys() >= _BYTES:
        writer.add_tokenizer_model("llama")
        writer.add_tokenizer_pre("default")
        writer.add_add_space_prefix(_SPACE_PREFIX[steps])
        # llama.cpp merges the pair whose result has the highest score.
        ranks = {"".join(pair): rank for rank, pair in reversed(list(enumerate(model["merges"])))}
        writer.add_token_scores([-float(ranks.get(text, 1e9)) for text, _ in entries])
        kinds = dict.fromkeys(_BYTES, TokenType.BYTE) | {model["unk_token"]: TokenType.UNKNOWN}
        entries = [(text, kinds.get(text, kind)) for text, kind in entries]
    else:
        raise unsupported("this kind of tokenizer")
    writer.add_token_list([text for text, _ in entries])
    writer.add_token_types([int(kind) for _, kind in entries])


def add_special_tokens(writer: Any, tokenizer: Any, stops: Sequence[int]) -> None:
    """Add the special tokens of an `AutoTokenizer`. llama.cpp reads its EOS and the first two other stops."""
    start = start_tokens(tokenizer)
    if len(start) > 1:
        raise unsupported("a tokenizer that adds several start tokens")
    # The tokenizer's own EOS comes first, because chat templates refer to it.
    ends = [token for token in dict.fromkeys((tokenizer.eos_token_id, *stops)) if token is not None]
    # Without a BOS, llama.cpp would treat an ordinary token as one.
    starts = (t for t in (*start, tokenizer.bos_token_id, *reversed(ends)) if t is not None)
    tokens = {
        "bos": next(starts, None),
        "unknown": tokenizer.unk_token_id,
        "padding": tokenizer.pad_token_id,
        **dict(zip(("eos", "eot", "eom"), ends, strict=False)),
    }
    for name, token in tokens.items():
        if token is not None:
            writer.add_uint32(f"tokenizer.ggml.{name}_token_id", token)
    writer.add_array("tokenizer.ggml.eos_token_ids", ends)  # ollama's key
    writer.add_add_bos_token(bool(start))
    writer.add_add_eos_token(False)


def _steps(part: dict[str, Any] | None) -> list[str]:
    """Name what a normalizer or a pre-tokenizer does."""
    match part:
        case None | {"type": "NFC"}:  # llama.cpp omits NFC, which nearly all text already has
            return []
        case {"normalizers": parts} | {"pretokenizers": parts}:
            return [step for inner in parts for step in _steps(inner)]
        case {"type": "ByteLevel", "add_prefix_space": False, "use_regex": splits}:
            return ["gpt-2" if splits else "bytes"]
        case {"type": "Digits", "individual_digits": True}:
            return ["digits"]
        case {"type": "Split", "behavior": "Isolated", "pattern": {"Regex": pattern}}:
            return [pattern]
        case {"type": "Metaspace", "replacement": "▁", "split": False, "prepend_scheme": scheme}:
            return ["metaspace"] if scheme == "never" else ["prefix", "metaspace"]
        case {"type": "Prepend", "prepend": "▁"}:
            return ["prefix"]
        case {"type": "Replace", "pattern": {"String": " "}, "content": "▁"}:
            return ["metaspace"]
    return ["unknown"]

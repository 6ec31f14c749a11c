"""Bounds how much an untrusted `tokenizer.json` can expand a text, without running it."""

from __future__ import annotations

import base64
import functools
import json
import math
from pathlib import Path
from typing import Any, Final

from murmura.protocols.errors import DataError

_FILE_BYTES_MAX: Final = 64 << 20
_TOKEN_ID_MAX: Final = 1 << 24
_GROWTH_MAX: Final = 4096
"""The product of each step's worst case. Tokenizers converted from SentencePiece reach several hundred."""
_FIXED_GROWTH: Final = {
    "NFC": 3,
    "NFD": 3,
    "NFKC": 11,
    "NFKD": 11,
    "BertNormalizer": 6,
    "Lowercase": 2,
    "ByteLevel": 3,
    "Metaspace": 4,
    "WordPiece": 2,
    "BPEDecoder": 3,
    "CTC": 3,
}
_PASSES: Final = (("normalizer", "pre_tokenizer"), ("post_processor",), ("decoder",))


def check_tokenizer(path: Path) -> None:
    """Raise DataError unless the library may load this file."""
    try:
        found = path.stat()
        problem = _problem(path, found.st_size, found.st_mtime_ns)
    except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise DataError(f"{path} is not a tokenizer: {str(error)[:200]}") from error
    if problem:
        raise DataError(f"the tokenizer {path} is refused: {problem}")


@functools.lru_cache(maxsize=8)
def _problem(path: Path, size: int, modified_ns: int) -> str:
    if size > _FILE_BYTES_MAX:
        return f"it is larger than {_FILE_BYTES_MAX >> 20} MB"
    data = json.loads(path.read_bytes())
    for keys in _PASSES:
        if _growth([data.get(key) for key in keys]) > _GROWTH_MAX:
            return f"its {' and '.join(keys)} can expand a text more than {_GROWTH_MAX:,} times"
    added = sum(len(t["content"]) for t in data.get("added_tokens", ()) if t.get("normalized"))
    if added * _growth(data.get("normalizer")) > _FILE_BYTES_MAX:
        return "its added tokens are too long"
    vocabulary = data["model"]["vocab"]
    if isinstance(vocabulary, dict) and max(vocabulary.values(), default=0) >= _TOKEN_ID_MAX:
        return f"it has token ids above {_TOKEN_ID_MAX:,}"
    return ""


def _growth(step: Any) -> float:
    """Steps are recognized by their fields, because the library accepts some without a type."""
    if isinstance(step, list):
        if not all(item is None or isinstance(item, dict) for item in step):
            raise ValueError("its steps must be JSON objects")
        return math.prod(map(_growth, step))
    if step is None:
        return 1.0
    growth = float(_FIXED_GROWTH.get(step.get("type", "BertNormalizer"), 1))
    for key in ("content", "prepend"):  # a pattern may match between any two characters
        growth *= 1 + len(step.get(key, "").encode())
    if table := base64.b64decode(step.get("precompiled_charsmap") or ""):
        replacements = table[4 + int.from_bytes(table[:4], "little") :]
        growth *= max(1, *map(len, replacements.split(b"\0")))
    if "single" in step:
        lengths = [len(token["ids"]) for token in step["special_tokens"].values()]
        growth *= max(1, len(step["single"]), len(step["pair"])) * max([1, *lengths])
    nested = ("normalizers", "pretokenizers", "processors", "decoders")
    return growth * math.prod(_growth(step.get(key)) for key in nested)

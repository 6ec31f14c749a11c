"""Tokenizes the run's text once into a memory-mapped file, so the text may be larger than memory.

The file has int32 tokens, with the model's end-of-text token after each text. In conversations only
answers are learned, and any other token x is stored as -1 - x. The file is named after its inputs, so
any change creates a new one.
"""

from __future__ import annotations

import hashlib
import mmap
import re
import tempfile
from array import array
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, TypeAlias, cast

from murmura.protocols.run import ChatsSpec, TextSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.legacy.chats import ANSWER, ANSWER_END
from murmura.swarm.inputs.data.legacy.text import read_run_text
from murmura.swarm.inputs.data.sequences import END_OF_FILE
from murmura.swarm.inputs.model_files.folder import TOKENIZER, end_of_text
from murmura.swarm.inputs.tokenizers.loading import open_tokenizer
from murmura.swarm.inputs.tokenizers.process import TokenizerProcess
from murmura.swarm.runtime.state.checksums import keep_if_intact, sha256_of, write_checksum
from murmura.swarm.runtime.state.files import replacing, write_all

Buffer: TypeAlias = "bytes | mmap.mmap"

_FORMAT: Final = 1
"""Increment it when the same text would produce different tokens."""
_BLOCK_BYTES: Final = 16 * 1024
"""Longer texts are split, between lines if possible: tokenizing takes 100 times the text's memory."""
_BLOCKS_AT_ONCE: Final = 64
_MARKS: Final = re.compile(f"([{ANSWER}{ANSWER_END}])")


def run_tokens(
    spec: TextSpec,
    model: Path,
    *,
    vocabulary: int,
    path: str = "",
    kept_in: Path | None = None,
    memory_max_bytes: int | None = None,
) -> memoryview:
    """Return the run's text as a view of int32. Raises DataError.

    Args:
      model: The tokenizer's directory.
      path: Overrides the location of the text in the run file.
      kept_in: A directory that caches the tokens for the next start.
    """
    tokenizer = TokenizerProcess(open_tokenizer(model))
    end = end_of_text(model)
    cut = _blocks
    if isinstance(spec, ChatsSpec):
        cut, end = _blocks_of_chats, None  # an answer has its own end
    made_of = f"{_FORMAT} {spec.sha256} {end} {sha256_of(model / TOKENIZER)}"
    name = f"tokens-{hashlib.sha256(made_of.encode()).hexdigest()[:32]}"
    kept = None if kept_in is None else kept_in / name
    try:
        if kept is not None and keep_if_intact(kept):
            return _mapped(kept)
        with closing(tokenizer), tempfile.TemporaryFile(dir=kept_in) as text:
            read_run_text(spec, path=path, memory_max_bytes=memory_max_bytes, into=text)
            text.flush()
            with mmap.mmap(text.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
                if kept is not None:
                    with replacing(kept) as file:
                        _write(file, cut(mapped), tokenizer, end, vocabulary)
                    write_checksum(kept)
                    return _mapped(kept)
                with tempfile.NamedTemporaryFile() as passing:
                    file = cast("BinaryIO", passing.file)
                    _write(file, cut(mapped), tokenizer, end, vocabulary)
                    passing.flush()
                    return _mapped(Path(passing.name))  # the mapping survives deleting the file
    except OSError as error:
        raise DataError(f"cannot store the run's tokens: {error.strerror or error}") from error


def _write(
    file: BinaryIO,
    blocks: Iterator[Block],
    tokenizer: TokenizerProcess,
    end: int | None,
    vocabulary: int,
) -> None:
    while batch := list(islice(blocks, _BLOCKS_AT_ONCE)):
        encoded = tokenizer.encode([block.text for block in batch])
        tokens = array("i")
        largest = 0
        for found, block in zip(encoded, batch, strict=True):
            largest = max(largest, max(found.ids, default=0))
            tokens.extend(found.ids if block.is_learned else (~token for token in found.ids))
            if block.is_last and end is not None:
                tokens.append(end)
        if max(largest, end or 0) >= vocabulary:
            raise DataError(
                f"the tokenizer gives token {largest}, and the model knows {vocabulary}: they do not belong together"
            )
        write_all(file, tokens.tobytes())


class Block(NamedTuple):
    """A piece of text."""

    text: str
    is_last: bool
    """Whether this block ends a text."""
    is_learned: bool = True


def _blocks(text: Buffer) -> Iterator[Block]:
    start = 0
    while start < len(text):
        end = text.find(END_OF_FILE, start)
        end = len(text) if end < 0 else end
        while end - start > _BLOCK_BYTES:
            cut = _place_to_cut(text, start + _BLOCK_BYTES // 2, start + _BLOCK_BYTES)
            yield Block(text[start:cut].decode("utf-8", "replace"), is_last=False)
            start = cut
        yield Block(text[start:end].decode("utf-8", "replace"), is_last=True)
        start = end + 1


def _blocks_of_chats(text: Buffer) -> Iterator[Block]:
    """Split each conversation at the boundaries of its learned spans."""
    is_learned = False
    for block in _blocks(text):
        for piece in _MARKS.split(block.text):
            if piece in (ANSWER, ANSWER_END):
                is_learned = piece == ANSWER
            elif piece:
                yield Block(piece, block.is_last, is_learned)
        is_learned = is_learned and not block.is_last


def _place_to_cut(text: Buffer, low: int, high: int) -> int:
    """Return the last split point in this range: after a line, else before a space, else between letters."""
    if (line := text.rfind(b"\n", low, high)) >= 0:
        return line + 1
    if (space := text.rfind(b" ", low, high)) >= 0:
        return space
    while high > low and text[high] & 0xC0 == 0x80:
        high -= 1
    return high


def _mapped(path: Path) -> memoryview:
    with path.open("rb") as file:
        if not file.seek(0, 2):
            raise DataError("the run's text gives no tokens")
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)).cast("i")

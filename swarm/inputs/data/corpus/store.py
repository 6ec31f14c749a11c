"""A file of tokenized examples, memory-mapped so that a dataset may be larger than memory.

Layout: the tokens, one `Entry` for each document or conversation, and the number of entries.
The rejected side of a preference pair lies between the tokens of its entry and those of the next.
Nothing in it depends on the context length or the seed.
"""

from __future__ import annotations

import hashlib
import itertools
import mmap
import struct
from array import array
from collections.abc import Iterator, Sequence
from typing import IO, Final, NamedTuple, TypeAlias

from murmura.swarm.inputs.data.corpus.origins import Origins
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import Conversation, Passage, Record

_ENTRY: Final = struct.Struct("<qqq??")
_COUNT: Final = struct.Struct("<q")

Alternatives: TypeAlias = dict[int, tuple[str, ...]]
"""Further accepted answers, by `Entry.key`. They are not in the file, whose hash a run pins."""


class Entry(NamedTuple):
    start: int
    length: int
    key: int
    """Equal for duplicates of a conversation."""
    is_text: bool
    validation: bool
    rejected_start: int = 0
    rejected_length: int = 0


def key_of(content: bytes | memoryview) -> int:
    """Return a signed 64-bit hash."""
    return int.from_bytes(hashlib.sha256(content).digest()[:8], "little", signed=True)


class StoreWriter:
    def __init__(self, file: IO[bytes], origins: Origins | None = None) -> None:
        self.alternatives: Alternatives = {}
        self._file = file
        self._origins = origins
        self._digest = hashlib.sha256()
        self._entries = bytearray()
        self._start = self._end = 0

    def add(self, record: Record, sequences: Sequence[array[int]]) -> None:
        """Append the token sequences of one record. The passages of a document form one entry."""
        example = record.example
        key = 0 if isinstance(example, Passage) else _conversation_key(example)
        if record.alternatives:
            self.alternatives[key] = record.alternatives
        if self._origins is not None and sequences:
            self._origins.add(self._end, record.source, first_line=record.first_line)
        is_pair = isinstance(example, Conversation) and bool(example.rejected)
        for index, tokens in enumerate(sequences):
            self._write(tokens.tobytes())
            self._end += len(tokens)
            if isinstance(example, Passage) and example.continues:
                continue
            length = self._end - self._start
            is_text = isinstance(example, Passage)
            if not (is_pair and index):
                self._entries += _ENTRY.pack(self._start, length, key, is_text, record.validation)
            self._start = self._end

    def finish(self) -> str:
        """Write the index, and return the hash of the file."""
        self._write(self._entries + _COUNT.pack(len(self._entries) // _ENTRY.size))
        self._file.flush()
        return self._digest.hexdigest()

    def _write(self, data: bytes | bytearray) -> None:
        self._digest.update(data)
        self._file.write(data)


class Store:
    """A finished file. The mapping stays valid after the file is closed. Raises DataError."""

    def __init__(
        self, file: IO[bytes], typecode: str, alternatives: Alternatives | None = None
    ) -> None:
        self.alternatives = alternatives or {}
        try:
            view = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
            (count,) = _COUNT.unpack(view[-_COUNT.size :])
            index = len(view) - _COUNT.size - count * _ENTRY.size
            if min(count, index) < 0:
                raise ValueError("invalid index")
            self.tokens = view[:index].cast("i") if typecode == "i" else view[:index]
        except (TypeError, ValueError, struct.error) as error:
            raise DataError(f"the token cache {file.name} is damaged: delete it") from error
        self._index = view[index : -_COUNT.size]

    def entries(self) -> Iterator[Entry]:
        stored = itertools.chain(_ENTRY.iter_unpack(self._index), [(len(self.tokens),)])
        for (start, length, key, is_text, validation), following in itertools.pairwise(stored):
            end = start + length
            yield Entry(start, length, key, is_text, validation, end, following[0] - end)


def _conversation_key(conversation: Conversation) -> int:
    """Ignore ASCII case and spacing, whose definition is the same in all Python versions."""
    texts = []
    for message in (*conversation.messages, *conversation.rejected):
        texts += [message.content, *(call.name + call.arguments for call in message.tool_calls)]
    return key_of(b"\0".join(b" ".join(text.encode().lower().split()) for text in texts))

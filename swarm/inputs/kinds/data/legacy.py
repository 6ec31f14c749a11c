"""The data kinds `text`, `documents` and `chats`: one stream of bytes or tokens."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, TypeVar

from murmura.protocols.run import DocumentsSpec, RunSpec, TextSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.legacy.documents import read_documents
from murmura.swarm.inputs.data.legacy.sampler import TokenStream
from murmura.swarm.inputs.data.legacy.text import documents_of, read_run_text, read_text
from murmura.swarm.inputs.data.legacy.tokens import run_tokens
from murmura.swarm.inputs.kinds.data.base import DataKind, Reading

StreamT = TypeVar("StreamT", bound=TextSpec)


class _StreamKind(DataKind[StreamT]):
    def open(self, run: RunSpec, reading: Reading) -> TokenStream:
        spec = self.spec
        if reading.vocabulary is None:
            text = read_run_text(spec, path=reading.path, memory_max_bytes=reading.memory_max_bytes)
            return TokenStream(text.data, spec)
        folder, size = reading.vocabulary
        tokens = run_tokens(
            spec, Path(folder), vocabulary=size, path=reading.path, kept_in=reading.kept_in
        )
        return TokenStream(tokens, spec)

    def check(self, path: str = "") -> None:
        with Path(os.devnull).open("wb") as nowhere:
            read_run_text(self.spec, path=path, into=nowhere)


class TextKind(_StreamKind[TextSpec]):
    def survey(self, place: str) -> str:
        return read_text(place, bytes_max=self.spec.bytes_max).sha256

    def mismatch_hint(self, place: str) -> str:
        """The hash may have been copied from `murmura config data` without the `kind` line."""
        if "{stdlib}" not in place:
            with suppress(DataError):
                if read_documents(place, bytes_max=self.spec.bytes_max).sha256 == self.spec.sha256:
                    return (
                        'the hash is that of documents: write kind = "documents" below [data], too'
                    )
        return ""


class DocumentsKind(_StreamKind[DocumentsSpec]):
    """Also conversations, which the settings say how to format."""

    def survey(self, place: str) -> str:
        return documents_of(self.spec, place).sha256

    def write_shared(
        self, into: BinaryIO, *, path: str = "", memory_max_bytes: int | None = None
    ) -> None:
        read_run_text(self.spec, path=path, memory_max_bytes=memory_max_bytes, into=into)

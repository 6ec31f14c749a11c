"""A model on the Hugging Face Hub: its file list, its small files, and parts of its weights."""

from __future__ import annotations

import hashlib
from collections.abc import Generator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.run.files import NamedFile, digest_of, list_of, list_untrusted
from murmura.swarm.inputs.files.weights import PREFIX_BYTES, header_span
from murmura.swarm.inputs.hub.client import HubClient
from murmura.swarm.inputs.hub.errors import HubError
from murmura.swarm.inputs.hub.repository import HubRepository
from murmura.swarm.inputs.model_files.extra import using_libraries
from murmura.swarm.inputs.model_files.folder import (
    ADAPTER_CONFIG,
    CONFIG,
    INDEX,
    OUTLINE,
    PARTIAL_LIST,
    PROCESSOR_CONFIGS,
    PROCESSOR_TEMPLATE,
    SPARSE_SUFFIX,
    TOKENIZER,
    is_model_file,
    is_weight_file,
    weights_named_by,
)
from murmura.swarm.runtime.state.files import replacing, write_all
from murmura.swarm.runtime.state.manifest import CHUNK_BYTES

SMALL_BYTES_MAX: Final = 256 << 20
"""For all files that are downloaded in order to list them."""


class IncompleteModelError(HubError):
    """The repository lacks a file that every model needs."""


@dataclass(frozen=True, slots=True)
class HubModel:
    """Methods block, and raise DataError and OSError."""

    repository: HubRepository

    @classmethod
    def at(
        cls, name: str, revision: str, *, uses_token: bool, client: HubClient | None = None
    ) -> HubModel:
        return cls(HubRepository("model", name, revision, uses_token, client or HubClient()))

    def pinned(self) -> HubModel:
        """Resolve the revision to its commit."""
        return HubModel(self.repository.pinned())

    def write_small_files(
        self, folder: Path, *, sha256: str = "", bytes_max: int = SMALL_BYTES_MAX
    ) -> tuple[NamedFile, ...]:
        """Write a partial model without weights, and return the list of the whole.

        Args:
          sha256: the hash that the list must have. After a failure, the files must be discarded.
        """
        published = self._published()
        small = [n for n in published if is_model_file(n, 3) and not is_weight_file(n)]
        files = []
        for name in (*small, *published.keys() & PROCESSOR_CONFIGS):
            content = self._content(published[name], bytes_max)
            bytes_max -= len(content)
            _write(folder / name, content)
            if name in small:
                files.append(_named(name, content))
        files += self._weights(folder, published, bytes_max)
        version_2 = [file for file in files if file.name != PROCESSOR_TEMPLATE]
        if sha256 == digest_of(version_2):
            files = version_2
            (folder / PROCESSOR_TEMPLATE).unlink(missing_ok=True)
        if sha256 not in ("", digest_of(files)):
            raise HubError(f"{self.repository.name} on the Hub is not the model of this run")
        _write(folder / PARTIAL_LIST, list_of(files))
        try:
            return list_untrusted(list_of(files), digest_of(files))
        except RemoteProtocolError as error:
            raise HubError(f"{self.repository.name}: {error}") from error

    def write_outline(self, folder: Path, *, sha256: str = "") -> None:
        """Write the model with zeros for weights, which take no disk space. It is only for planning."""
        for file in self.write_small_files(folder, sha256=sha256):
            if is_weight_file(file.name):
                self._write_header(folder, file)
        (folder / OUTLINE).touch()

    def fill_outline(self, path: Path, span: range) -> None:
        """Download a part of one of an outline's weight files."""
        file = NamedFile(path.name.removesuffix(SPARSE_SUFFIX), path.stat().st_size, "")
        with path.open("r+b") as target:
            target.seek(span.start)
            target.writelines(self.chunks(file, span))

    def write_headers(self, folder: Path) -> list[Path]:
        """Write only the config, the index and sparse weight files, and return the last."""
        published = self._published()
        for name in published.keys() & {CONFIG, INDEX}:
            _write(folder / name, self._content(published[name], SMALL_BYTES_MAX))
        names = self._weight_names(folder, published)
        return [self._write_header(folder, published[name]) for name in names]

    def chunks(self, file: NamedFile, span: range) -> Generator[bytes]:
        """Yield a part of a file, unverified, from the Hub or its cache on this machine."""
        if (cached := self._cached(file)) is None:
            yield from self.repository.blocks(file.name, span, CHUNK_BYTES)
            return
        with cached.open("rb") as source:
            source.seek(span.start)
            for start in span[::CHUNK_BYTES]:
                yield source.read(min(CHUNK_BYTES, span.stop - start))

    def _published(self) -> dict[str, NamedFile]:
        published = self.repository.files(recursive=False)
        if ADAPTER_CONFIG in published and CONFIG not in published:
            name = self.repository.name
            raise IncompleteModelError(
                f"{name} has adapters: fetch them with `hf download {name} --local-dir DIR`, and pass DIR"
            )
        if lacking := {CONFIG, TOKENIZER}.difference(published):
            raise IncompleteModelError(f"{self.repository.name} has no {min(lacking)}")
        return published

    def _write_header(self, folder: Path, file: NamedFile) -> Path:
        path = folder / (file.name + SPARSE_SUFFIX)
        with path.open("wb") as target:
            target.writelines(self.chunks(file, range(PREFIX_BYTES)))
            target.truncate(file.byte_count)
            target.writelines(self.chunks(file, header_span(path)))
        return path

    def _cached(self, file: NamedFile) -> Path | None:
        """The cache may hold what the token has fetched. Without consent, the Hub must serve the file."""
        repository = self.repository
        with using_libraries():
            from huggingface_hub import try_to_load_from_cache
            from huggingface_hub.errors import HFValidationError
        try:
            found = try_to_load_from_cache(repository.name, file.name, revision=repository.revision)
        except HFValidationError:
            return None
        if not isinstance(found, str):
            return None
        may_read = repository.uses_token or list(repository.blocks(file.name, range(1)))
        return Path(found) if may_read else None

    def _weights(
        self, folder: Path, published: Mapping[str, NamedFile], bytes_max: int
    ) -> list[NamedFile]:
        files = []
        for name in self._weight_names(folder, published):
            file = published[name]
            if not file.sha256:
                file = _named(name, self._content(file, bytes_max))
                bytes_max -= file.byte_count
            files.append(file)
        return files

    def _weight_names(self, folder: Path, published: Mapping[str, NamedFile]) -> list[str]:
        if not (names := weights_named_by(folder, published.keys())):
            raise IncompleteModelError(
                f"{self.repository.name} has no safetensors weights, and other formats can contain"
                " code: load it with transformers, write it with save_pretrained, and pass that"
                " directory"
            )
        return names

    def _content(self, file: NamedFile, bytes_max: int) -> bytes:
        what = f"{file.name} of {self.repository.name}"
        if file.byte_count > bytes_max:
            raise HubError(f"{what} is too large to download in order to hash it")
        content = b"".join(self.chunks(file, range(file.byte_count)))
        found = _named(file.name, content)
        if found.byte_count != file.byte_count or file.sha256 not in ("", found.sha256):
            raise HubError(f"{what} does not have its published size and hash")
        return content


def _named(name: str, content: bytes) -> NamedFile:
    return NamedFile(name, len(content), hashlib.sha256(content).hexdigest())


def _write(path: Path, content: bytes) -> None:
    with replacing(path) as file:
        write_all(file, content)

"""List and download the shards of a Hugging Face Hub dataset.

A run names a repository and a commit. The address comes from this machine's Hub settings.
"""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from murmura.protocols.run.files import NamedFile
from murmura.protocols.run.shard_list import distinct
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.examples.card import CARD
from murmura.swarm.data.hub_errors import explained
from murmura.swarm.data.shards.selection import training_shards
from murmura.swarm.model_files.extra import needs_extra

_TIMEOUT_S: Final = 30.0
_READ_BYTES: Final = 1 << 20
_FILES_MAX: Final = 1_000_000
_UNHASHED_BYTES_MAX: Final = 256 << 20
"""The Hub publishes no SHA-256 for small files, so these are downloaded to list them."""
_CARD_BYTES_MAX: Final = 4 << 20


@dataclass(frozen=True, slots=True)
class HubDataset:
    """Methods raise DataError."""

    name: str
    revision: str
    uses_token: bool = True
    """False if peers have named the dataset: they must not use this machine's access rights."""

    def pinned(self) -> HubDataset:
        """Resolve a branch or tag to its commit."""
        with self._requesting():
            from huggingface_hub import HfApi

            found = HfApi(token=self._token).dataset_info(
                self.name, revision=self.revision or None, timeout=_TIMEOUT_S, expand=["sha"]
            )
        return replace(self, revision=str(found.sha))

    def shards(self, subset: str) -> tuple[NamedFile, ...]:
        """List the training shards. Empty if the data has another format."""
        files = self._files()
        with tempfile.TemporaryDirectory(prefix="murmura-card-") as folder:
            card = Path(folder, CARD) if CARD in files else None
            if card is not None:
                card.write_bytes(b"".join(self._chunks(CARD, 0, _CARD_BYTES_MAX)))
            sizes = {name: file.byte_count for name, file in files.items()}
            chosen = [files[name] for name in training_shards(sizes, card, subset)]
        if sum(file.byte_count for file in chosen if not file.sha256) > _UNHASHED_BYTES_MAX:
            raise DataError(
                f"the Hub publishes no hashes for the files of {self.name}: if it is gated, accept"
                " its terms and run `hf auth login`; otherwise download it and pass the directory"
            )
        return distinct(file if file.sha256 else self._hashed(file) for file in chosen)

    def download(self, shard: NamedFile, path: Path, progress: Callable[[int], None]) -> None:
        """Complete the file at `path`, without verifying it. Also raises OSError."""
        with path.open("ab") as file:
            if (start := file.tell()) < shard.byte_count:
                with closing(self._chunks(shard.name, start, shard.byte_count)) as chunks:
                    for chunk in chunks:
                        progress(file.write(chunk))

    def _files(self) -> dict[str, NamedFile]:
        files = {}
        with self._requesting():
            from huggingface_hub import HfApi, RepoFile

            for entry in HfApi(token=self._token).list_repo_tree(
                self.name, recursive=True, revision=self.revision, repo_type="dataset"
            ):
                if isinstance(entry, RepoFile):
                    sha256 = entry.lfs.sha256 if entry.lfs and entry.lfs.sha256.isalnum() else ""
                    files[entry.path] = NamedFile(entry.path, entry.size, sha256)
                if len(files) > _FILES_MAX:
                    raise DataError(f"{self.name} has more than {_FILES_MAX:,} files")
        return files

    def _hashed(self, file: NamedFile) -> NamedFile:
        digest = hashlib.sha256()
        for chunk in self._chunks(file.name, 0, file.byte_count):
            digest.update(chunk)
        return replace(file, sha256=digest.hexdigest())

    def _chunks(self, name: str, start: int, end: int) -> Generator[bytes]:
        """Unlike `hf_hub_download`, this is bounded, can be stopped, and leaves no cached copy."""
        with self._requesting():
            from huggingface_hub import get_session, get_token, hf_hub_url, hf_raise_for_status

            url = hf_hub_url(self.name, name, repo_type="dataset", revision=self.revision)
            headers = {"Accept-Encoding": "identity"}
            if self.uses_token and (token := get_token()):
                headers["Authorization"] = f"Bearer {token}"
            headers |= {"Range": f"bytes={start}-"} if start else {}
            with get_session().stream(
                "GET", url, headers=headers, timeout=_TIMEOUT_S, follow_redirects=True
            ) as response:
                hf_raise_for_status(response)
                offset = start if response.status_code == 206 else 0
                for chunk in response.iter_bytes(_READ_BYTES):
                    yield chunk[max(0, start - offset) : end - offset]
                    if (offset := offset + len(chunk)) >= end:
                        return

    @property
    def _token(self) -> bool | None:
        return None if self.uses_token else False

    @contextmanager
    def _requesting(self) -> Iterator[None]:
        with needs_extra():  # its lock must not be held during a download
            import huggingface_hub.hf_api  # noqa: F401
        try:
            yield
        except DataError:
            raise
        except Exception as error:  # the Hub client and its transports share no base class
            raise DataError(
                f"the Hugging Face Hub does not provide {self.name}: {explained(error)}"
            ) from error

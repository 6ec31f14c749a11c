"""List and download the shards of a Hugging Face Hub dataset."""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from murmura.protocols.run.files import NamedFile
from murmura.protocols.run.shard_list import distinct
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.card import CARD
from murmura.swarm.inputs.data.shards.selection import Choice, training_shards
from murmura.swarm.inputs.hub.client import HubClient
from murmura.swarm.inputs.hub.repository import HubRepository

_UNHASHED_BYTES_MAX: Final = 256 << 20
"""The Hub publishes no SHA-256 for small files, so these are downloaded to list them."""
_CARD_BYTES_MAX: Final = 4 << 20


@dataclass(frozen=True, slots=True)
class HubDataset:
    """A dataset at one revision. Methods block, and raise DataError."""

    name: str
    revision: str
    uses_token: bool = True
    """False if peers have named the dataset: they must not use this machine's access rights."""
    client: HubClient = field(default_factory=HubClient, compare=False)

    def pinned(self) -> HubDataset:
        """Resolve a branch or tag to its commit."""
        return replace(self, revision=self._repository.commit())

    def shards(self, subset: str, choice: Choice | None = None) -> tuple[NamedFile, ...]:
        """List the training shards. Empty if the data has another format."""
        files = self._repository.files(recursive=True)
        with tempfile.TemporaryDirectory(prefix="murmura-card-") as folder:
            card = Path(folder, CARD) if CARD in files else None
            if card is not None:
                span = range(min(files[CARD].byte_count, _CARD_BYTES_MAX))
                card.write_bytes(b"".join(self._repository.blocks(CARD, span)))
            sizes = {name: file.byte_count for name, file in files.items()}
            chosen = [files[name] for name in training_shards(sizes, card, subset, choice)]
        if sum(file.byte_count for file in chosen if not file.sha256) > _UNHASHED_BYTES_MAX:
            raise DataError(
                f"the Hub publishes no hashes for the files of {self.name}: if it is gated, accept"
                " its terms and run `hf auth login`; otherwise download it and pass the directory"
            )
        shards = distinct(file if file.sha256 else self._hashed(file) for file in chosen)
        if choice:
            choice.note_copies((file.name for file in chosen), shards)
        return shards

    def download(self, shard: NamedFile, path: Path, progress: Callable[[int], None]) -> None:
        """Complete the file at `path`, without verifying it. Also raises OSError."""
        with path.open("ab") as file:
            span = range(file.tell(), shard.byte_count)
            with closing(self._repository.blocks(shard.name, span)) as chunks:
                for chunk in chunks:
                    progress(file.write(chunk))

    def _hashed(self, file: NamedFile) -> NamedFile:
        digest = hashlib.sha256()
        for chunk in self._repository.blocks(file.name, range(file.byte_count)):
            digest.update(chunk)
        return replace(file, sha256=digest.hexdigest())

    @property
    def _repository(self) -> HubRepository:
        return HubRepository("dataset", self.name, self.revision, self.uses_token, self.client)

"""The interface of a data kind."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Generic, TypeVar

from murmura.protocols.run import DataSpec, RunSpec
from murmura.swarm.inputs.data.corpus.origins import Origins
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.source import RunData
from murmura.swarm.inputs.tokenizers.loading import Vocabulary

SpecT = TypeVar("SpecT", bound=DataSpec)


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """How this machine reads a run's data."""

    vocabulary: Vocabulary | None
    """The tokens of the run's verified model; None for bytes and images."""
    path: str
    """Where the data is, if not where the run file says."""
    kept_in: Path | None
    """The run's own directory, for caches that outlive a restart."""
    memory_max_bytes: int | None
    origins: Origins | None
    """Receives the files and lines of the rows, which are then not read from a cache."""


class DataKind(ABC, Generic[SpecT]):
    """What a node does with a run's data. Methods block, and raise DataError."""

    def __init__(self, spec: SpecT) -> None:
        self.spec = spec

    @abstractmethod
    def open(self, run: RunSpec, reading: Reading) -> RunData:
        """Read and verify the data for training."""

    def survey(self, place: str) -> str:
        """Return the `data.sha256` of the files at a place, to complete a handwritten table."""
        raise DataError(f"`murmura new` writes the table of the data kind {self.spec.kind!r}")

    def check(self, path: str = "") -> None:
        """Compare the files with the run's hash, if that needs neither the model nor a download."""

    def mismatch_hint(self, place: str) -> str:
        """Return the likely mistake in the run file, given that these files have another hash."""
        return ""

    def write_shared(
        self, into: BinaryIO, *, path: str = "", memory_max_bytes: int | None = None
    ) -> None:
        """Write the settings' `shared_file`. Also raises OSError."""
        raise DataError(f"data of the kind {self.spec.kind!r} is not sent as one file")

"""Open a run's corpus: its shard list, its tokenizer and its validation rows."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load_file, save

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.run import RunSpec
from murmura.protocols.run.data import ShardsSpec
from murmura.protocols.run.files import NamedFile, list_of
from murmura.protocols.run.shard_list import SHARD_LIST_BYTES_MAX, shards_untrusted
from murmura.swarm.inputs.data.corpus.encoding import TokenEncoder
from murmura.swarm.inputs.data.errors import DATA_SETTING, DataError
from murmura.swarm.inputs.data.shards.cache import FOLDER, Cache
from murmura.swarm.inputs.data.shards.directory import KnownHashes, hashed, root_of, shard_paths
from murmura.swarm.inputs.data.shards.extraction import read_parts
from murmura.swarm.inputs.data.shards.hub import HubDataset
from murmura.swarm.inputs.data.shards.order import Block, Order
from murmura.swarm.inputs.data.shards.packing import Tokens
from murmura.swarm.inputs.data.shards.readers import SEPARATOR
from murmura.swarm.inputs.data.shards.selection import Choice
from murmura.swarm.inputs.data.shards.store import Sources, Store, UnreadableShardError
from murmura.swarm.inputs.data.shards.text import ShardedText
from murmura.swarm.inputs.hub.client import HubClient
from murmura.swarm.inputs.tokenizers.loading import Vocabulary, load_tokenizer
from murmura.swarm.runtime.state.checksums import keep_if_intact, write_checksum
from murmura.swarm.runtime.state.files import replacing, write_all

SHARD_LIST: Final = "shard-list"
_VALIDATION: Final = "validation.safetensors"
"""These two are in a run's directory."""
CACHE_BYTES: Final = 20 * 10**9
_PROBE_BYTES: Final = 1 << 16


class CorpusMismatchError(DataError):
    """A copy of the corpus does not give the run's list."""

    def __init__(self, place: str, shards: tuple[NamedFile, ...]) -> None:
        super().__init__(f"the {len(shards):,} shards of {place} are not those of this run")
        self.shards = shards


def sources_of(
    data: ShardsSpec,
    place: str,
    *,
    uses_token: bool = True,
    download_bytes_max: int = 1 << 62,
    client: HubClient | None = None,
) -> Sources:
    return Sources(
        own=root_of(place) if place else None,
        hub=HubDataset(data.hub, data.revision, uses_token, client or HubClient())
        if data.hub
        else None,
        download_bytes_max=download_bytes_max,
    )


def stored_list(data: ShardsSpec, folder: Path) -> tuple[NamedFile, ...]:
    """Return the list from a run's directory or from `murmura new`, if any. Raises DataError."""
    for path in (folder / SHARD_LIST, Path(data.shard_list).expanduser()):
        with suppress(OSError), path.open("rb") as file:
            raw = file.read(SHARD_LIST_BYTES_MAX)
            if hashlib.sha256(raw).hexdigest() == data.sha256:
                return _parsed(raw, data)
    return ()


def rebuilt_list(
    data: ShardsSpec, place: str, hub: HubDataset | None, known: KnownHashes | None = None
) -> tuple[NamedFile, ...]:
    """Ask the Hub for the list, or else hash a whole copy. Raises DataError."""
    if hub is None and not place:
        raise DataError(f"this run's shards are not on this machine: point {DATA_SETTING} at them")
    choice = Choice(split=data.train_split, reader=data.reader)
    try:
        if hub:
            shards = hub.shards(data.subset, choice)
        else:
            shards = hashed(shard_paths(place, data.subset, choice), known)
    except OSError as error:
        raise DataError(f"cannot read {error.filename}: {error.strerror}") from error
    raw = list_of(shards)
    if hashlib.sha256(raw).hexdigest() != data.sha256:
        raise CorpusMismatchError(hub.name if hub else place, shards)
    return _parsed(raw, data)


def save_list(shards: tuple[NamedFile, ...], path: Path) -> None:
    """Raises OSError."""
    with replacing(path) as file:
        write_all(file, list_of(shards))


def _parsed(raw: bytes, data: ShardsSpec) -> tuple[NamedFile, ...]:
    try:
        return shards_untrusted(raw, data.sha256)
    except RemoteProtocolError as error:
        raise DataError(str(error)) from error


def encode_documents(encoder: TokenEncoder, text: str) -> Tokens:
    """Tokenize a stretch of a shard's text. Raises DataError."""
    return np.array(encoder.encode_stream(text.split(SEPARATOR)), np.int32)


def tokens_digest(encoder: TokenEncoder, text_path: Path) -> str:
    """Return `data.tokens_sha256`, given the text of the first validation shard."""
    start = read_parts(text_path, range(1), 1, bytes_max=_PROBE_BYTES)
    return hashlib.sha256(encode_documents(encoder, start).astype("<i4").tobytes()).hexdigest()


class Opening:
    """A corpus that may still lack its validation rows, so that a caller can fetch their shards.

    The constructor and methods block, and raise DataError.

    Args:
      vocabulary: the result of verifying the run's model, which must have a tokenizer.
    """

    def __init__(
        self,
        run: RunSpec,
        shards: tuple[NamedFile, ...],
        sources: Sources,
        folder: Path,
        *,
        vocabulary: Vocabulary | None,
        cache_bytes: int,
        reserved_bytes: int = 0,
    ) -> None:
        data = run.data.require(ShardsSpec)
        model = run.model
        assert vocabulary is not None
        tokenizer = load_tokenizer(Path(vocabulary.folder))
        self._data = data
        self._path = folder / _VALIDATION
        self._encoder = encoder = TokenEncoder(vocabulary, tokenizer, None)
        validation, self._skipped = _stored_validation(self._path)
        self._new_order = partial(Order, shards, data, context=model.context, seed=run.seed)
        order = self._new_order(unreadable=self._skipped)
        try:
            store = Store(
                shards,
                sources,
                Cache(folder / FOLDER, cache_bytes, reserved_bytes),
                column=data.column,
                encoding=data.encoding,
                reader=data.reader,
            )
        except OSError as error:
            raise DataError(f"cannot store the run's shards: {error.strerror}") from error
        self.text = ShardedText(
            order,
            store,
            partial(encode_documents, encoder),
            context=model.context,
            seed=run.seed,
        )
        self.text.validation = validation
        self._rows: list[Tokens] = []
        self.missing = [] if self.text.validation else list(order.validation)
        """The validation blocks that are not read yet."""
        self._allow_substitutes()

    def advance(self) -> None:
        """Read the next missing block."""
        block = self.missing[0]
        text = self.text
        try:
            rows = text.tokenize(block)
        except UnreadableShardError:
            self._skip(block.shard)
            return
        try:
            if not self._rows:
                self._check_tokenizer(text.store.text_path(block.shard))
            if len(self.missing) == 1:
                text.validation = [*self._rows, *rows]
                if self._data.held_out_shards:
                    text.validation = _interleaved(text.validation, text.order.validation)
                self._save_validation()
        except OSError as error:
            raise DataError(f"cannot store the validation rows: {error.strerror}") from error
        self._rows += rows
        del self.missing[0]
        self._allow_substitutes()

    def finish(self) -> None:
        while self.missing:
            self.advance()

    def _skip(self, shard: int) -> None:
        """Take the validation rows from the next shard. Every member does so before it trains."""
        text = self.text
        read = len(text.order.validation) - len(self.missing)
        try:
            text.order = self._new_order(unreadable={*self._skipped, shard})
        except DataError as error:
            raise DataError(f"{error}: {text.store.unreadable[shard]}") from error
        self._skipped.add(shard)
        self.missing = list(text.order.validation[read:])

    def _allow_substitutes(self) -> None:
        """Not for validation, whose rows must never be trained on."""
        if not self.missing:
            self.text.store.substitutes = self.text.order.substitutes

    def _check_tokenizer(self, text_path: Path) -> None:
        if self._data.tokens_sha256 not in ("", tokens_digest(self._encoder, text_path)):
            raise DataError(
                "this machine tokenizes the data differently from the one that created the run:"
                " install the same versions of transformers and tokenizers, or remove"
                " data.tokens_sha256 if you edited the model"
            )

    def _save_validation(self) -> None:
        rows = self.text.validation
        ends = np.cumsum([len(row) for row in rows])
        skipped = np.array(sorted(self._skipped), np.int64)
        with replacing(self._path) as file:
            write_all(
                file, save({"tokens": np.concatenate(rows), "ends": ends, "skipped": skipped})
            )
        write_checksum(self._path)


def _interleaved(rows: Sequence[Tokens], blocks: Sequence[Block]) -> list[Tokens]:
    """Spread each shard's rows evenly, because an evaluation may read only the first ones."""
    places = [(block.shard, block.first + row) for block in blocks for row in range(block.rows)]
    counts = Counter(shard for shard, _ in places)
    shares = [(row + 0.5) / counts[shard] for shard, row in places]
    return [rows[index] for index in np.argsort(shares, kind="stable")]


def _stored_validation(path: Path) -> tuple[list[Tokens], set[int]]:
    """Return the rows, if any, and the unreadable shards that were passed over for them."""
    try:
        if not keep_if_intact(path):
            return [], set()
        stored = load_file(path)
        rows = np.split(stored["tokens"], stored["ends"][:-1])
        return rows, set(map(int, stored.get("skipped", ())))
    except (OSError, SafetensorError, KeyError):
        return [], set()

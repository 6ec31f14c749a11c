"""Tokenize, cache and split the examples of a run."""

from __future__ import annotations

import hashlib
import io
import json
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import IO, Final, cast

from murmura.protocols.run import ExamplesSpec, RunSpec
from murmura.swarm.inputs.data.chat.render import UnsupportedError
from murmura.swarm.inputs.data.corpus.encoding import Encoder, TokenEncoder
from murmura.swarm.inputs.data.corpus.origins import Origins
from murmura.swarm.inputs.data.corpus.source import run_records
from murmura.swarm.inputs.data.corpus.split import Corpus, split_store
from murmura.swarm.inputs.data.corpus.store import Alternatives, Store, StoreWriter
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.runtime.state.checksums import discard, keep_if_intact, write_checksum
from murmura.swarm.runtime.state.files import replacing, write_all

_CACHE: Final = "tokens-examples-1"


def open_examples(
    run: RunSpec, encoder: Encoder, path: str, kept_in: Path | None, origins: Origins | None
) -> Corpus:
    """`swarm.inputs.kinds.data.base.Reading` describes the last three arguments. Raises DataError."""
    data = run.data.require(ExamplesSpec)
    try:
        store = _open_store(data, encoder, path, kept_in, _cache_name(run, data), origins)
    except OSError as error:
        raise DataError(f"cannot store the run's tokens: {error.strerror or error}") from error
    corpus = split_store(
        store,
        start=encoder.start,
        context=run.model.context,
        held_out=data.held_out,
        seed=run.seed,
        stable=data.split,
    )
    if run.validates and not len(corpus.validation):
        raise DataError(
            "the run has no validation data: raise data.held_out, or set training.evaluate_every = 0"
        )
    return corpus


def longest_cached_conversation(run: RunSpec, kept_in: Path) -> int:
    """Return its uncut length, or 0 if the run's tokens are not stored. Raises OSError."""
    data = run.data.require(ExamplesSpec)
    cache = kept_in / _cache_name(run, data)
    if not keep_if_intact(cache, data.tokens_sha256):
        return 0
    with cache.open("rb") as file:
        entries = (e for e in Store(file, TokenEncoder.typecode).entries() if not e.is_text)
        return max((max(entry.length, entry.rejected_length) for entry in entries), default=0)


def _cache_name(run: RunSpec, data: ExamplesSpec) -> str:
    """An amendment can replace the data. Earlier releases wrote the plain name."""
    if not run.security.owner_key:
        return _CACHE
    return (
        f"{_CACHE}-{hashlib.sha256((data.sha256 + data.tokens_sha256).encode()).hexdigest()[:16]}"
    )


def _open_store(
    data: ExamplesSpec,
    encoder: Encoder,
    path: str,
    kept_in: Path | None,
    name: str,
    origins: Origins | None,
) -> Store:
    if kept_in is None or origins is not None:
        with tempfile.TemporaryFile() as temporary:
            alternatives = _tokenize(data, encoder, path, temporary, origins)
            return Store(temporary, encoder.typecode, alternatives)
    cache = kept_in / name
    answers = kept_in / f"{name}-answers"
    if answers.exists() and not keep_if_intact(answers):
        discard(cache)
    if not keep_if_intact(cache, data.tokens_sha256):
        with replacing(cache) as raw:
            buffered = io.BufferedWriter(cast("io.RawIOBase", raw))
            alternatives = _tokenize(data, encoder, path, buffered)
            buffered.detach()
            if alternatives:
                with replacing(answers) as beside:
                    write_all(beside, json.dumps(alternatives).encode())
                write_checksum(answers)
        if not data.tokens_sha256:
            write_checksum(cache)
        for stale in set(kept_in.glob(f"{_CACHE}*")) - {cache, answers}:
            discard(stale)
    with cache.open("rb") as file:
        return Store(file, encoder.typecode, _read_alternatives(answers))


def _read_alternatives(path: Path) -> Alternatives:
    try:
        return {int(key): tuple(texts) for key, texts in json.loads(path.read_bytes()).items()}
    except (FileNotFoundError, ValueError):
        return {}


def _tokenize(
    data: ExamplesSpec, encoder: Encoder, path: str, file: IO[bytes], origins: Origins | None = None
) -> Alternatives:
    writer = StoreWriter(file, origins)
    skip = set(data.skip)
    for index, record in enumerate(run_records(data, path)):
        if index not in skip:
            with suppress(UnsupportedError):  # `murmura new` has reported these
                writer.add(record, encoder.encode(record.example))
    if data.tokens_sha256 not in ("", writer.finish()):
        raise DataError(
            "this machine tokenizes the data differently from the one that created the run: install"
            " the same versions of transformers and tokenizers, or remove data.tokens_sha256 if you"
            " edited the model or the chat format"
        )
    return writer.alternatives

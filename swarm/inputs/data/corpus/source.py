"""Read a run's examples from the user's files or a peer's prepared copy, and verify their hash."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from murmura.protocols.run import ExamplesSpec
from murmura.swarm.inputs.data.errors import DATA_SETTING, OWN_DATA_HINT, DataError
from murmura.swarm.inputs.data.examples.example import Conversation, Record
from murmura.swarm.inputs.data.examples.prepared import line_of, read_prepared
from murmura.swarm.inputs.data.examples.readers import Reader
from murmura.swarm.inputs.data.examples.reading import read_records
from murmura.swarm.inputs.data.examples.report import DatasetReport


class ExamplesMismatchError(DataError):
    """The files contain other examples than the run's."""


def run_records(spec: ExamplesSpec, path: str = "") -> Iterator[Record]:
    """Yield the examples at `path` or the run file's pattern. Raises DataError, possibly at the end."""
    place = _place(spec, path)
    if _is_prepared(Path(place), spec):
        with Path(place).open("rb") as file:
            yield from read_prepared(file)
    else:
        yield from _verified(spec, place, _reader_of(spec, place))


def check_examples(spec: ExamplesSpec, path: str = "") -> None:
    """Raise DataError unless `run_records` would find the run's examples."""
    place = _place(spec, path)
    if not _is_prepared(Path(place), spec):
        _reader_of(spec, place)


def _place(spec: ExamplesSpec, path: str) -> str:
    if not (place := path or spec.pattern):
        raise DataError(f"this run's data is not on this machine: point {DATA_SETTING} at it")
    return place


def _reader_of(spec: ExamplesSpec, place: str) -> Reader:
    """Find the version of the reader that gives the run's hash. Raises DataError if none does."""
    errors = []
    for reader in reversed(Reader):
        try:
            deque(_verified(spec, place, reader), maxlen=0)
        except DataError as error:
            errors.append(error)
        else:
            return reader
    raise errors[0]


def _verified(spec: ExamplesSpec, place: str, reader: Reader) -> Iterator[Record]:
    digest = hashlib.sha256()
    report = DatasetReport()
    for record in read_records(place, spec, report, reader):
        digest.update(line_of(record))
        yield record
    if digest.hexdigest() != spec.sha256:
        found = "; ".join(line.strip() for line in report.lines())
        raise ExamplesMismatchError(
            f"the text at {place} is not what this run trains on: its hash is {digest.hexdigest()},"
            f" expected {spec.sha256}; point {DATA_SETTING} at the run's text. {OWN_DATA_HINT}."
            " The run's owner can replace its text with `murmura amend --data PATH`."
            f" Found here: {found}"
        )


def plain_text_hash(spec: ExamplesSpec, place: str, report: DatasetReport) -> str:
    """Return the `data.sha256` of a dataset without conversations. Raises DataError."""
    digest = hashlib.sha256()
    for record in read_records(place, spec, report):
        if isinstance(record.example, Conversation):
            raise DataError(
                f"{place} has conversations, whose table depends on the model:"
                " `murmura new PATH --model MODEL` writes it"
            )
        digest.update(line_of(record))
    return digest.hexdigest()


def _is_prepared(path: Path, spec: ExamplesSpec) -> bool:
    try:
        if not path.is_file() or path.stat().st_size > spec.bytes_max:
            return False
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest() == spec.sha256
    except OSError:  # the reader reports it
        return False

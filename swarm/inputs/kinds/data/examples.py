"""The data kinds `examples` and `own`: rows of documents and conversations."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from murmura.protocols.run import ExamplesSpec, OwnDataSpec, RunSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.data.corpus.encoding import ByteEncoder, Encoder, TokenEncoder
from murmura.swarm.inputs.data.corpus.opening import open_examples
from murmura.swarm.inputs.data.corpus.own import open_own
from murmura.swarm.inputs.data.corpus.source import check_examples, plain_text_hash, run_records
from murmura.swarm.inputs.data.corpus.split import Corpus
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.prepared import line_of
from murmura.swarm.inputs.data.examples.report import DatasetReport
from murmura.swarm.inputs.data.places import names_any
from murmura.swarm.inputs.data.tasks.settling import with_pairs
from murmura.swarm.inputs.kinds.data.base import DataKind, Reading
from murmura.swarm.inputs.tokenizers.loading import Vocabulary, load_tokenizer


class ExamplesKind(DataKind[ExamplesSpec]):
    def open(self, run: RunSpec, reading: Reading) -> Corpus:
        encoder = _encoder(reading.vocabulary, self.spec.chat)
        corpus = open_examples(run, encoder, reading.path, reading.kept_in, reading.origins)
        return replace(corpus, labels=self.spec.columns.labels)

    def survey(self, place: str) -> str:
        return plain_text_hash(self.spec, place, DatasetReport())

    def check(self, path: str = "") -> None:
        check_examples(self.spec, path)

    def write_shared(
        self, into: BinaryIO, *, path: str = "", memory_max_bytes: int | None = None
    ) -> None:
        into.writelines(map(line_of, run_records(self.spec, path)))


class OwnDataKind(DataKind[OwnDataSpec]):
    def open(self, run: RunSpec, reading: Reading) -> Corpus:
        data = replace(self.spec, pattern=reading.path or self.spec.pattern)
        if run.objective.reads_pairs and data.pattern and names_any(data.pattern):
            if (paired := with_pairs(data)) is None:
                raise DataError(
                    "this run teaches preferences, so your data needs the columns 'chosen' and 'rejected'"
                )
            data = replace(data, columns=paired.columns)
        return open_own(
            data,
            _encoder(reading.vocabulary, self.spec.chat),
            run.model.context,
            reading.kept_in,
            holds_out=not run.teaches_facts,
            origins=reading.origins,
        )


def _encoder(vocabulary: Vocabulary | None, chat: ChatFormat | None) -> Encoder:
    if vocabulary is None:
        return ByteEncoder()
    return TokenEncoder(vocabulary, load_tokenizer(Path(vocabulary.folder)), chat)

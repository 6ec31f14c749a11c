"""Tokenize records, and report those that are skipped or changed."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence

from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.run.data import SKIP_MAX
from murmura.swarm.inputs.data.chat.render import UnsupportedError, notes
from murmura.swarm.inputs.data.corpus.encoding import Encoder
from murmura.swarm.inputs.data.corpus.split import differ_within, learns_within
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import Conversation, Record
from murmura.swarm.inputs.data.examples.report import DatasetReport


class Checker:
    """Encodes records. `mismatch` says why a conversation differs from the template's own output."""

    def __init__(
        self,
        encoder: Encoder,
        chat: ChatFormat | None,
        limit: int,
        report: DatasetReport,
        mismatch: Callable[[ChatFormat, Conversation], str] = lambda chat, conversation: "",
    ) -> None:
        self.skip: list[int] = []
        self._encoder = encoder
        self._mismatch = mismatch
        self._chat = chat
        self._limit = limit
        self._report = report
        self._matched = 0
        self._first_problem = ""

    def encode(self, index: int, record: Record) -> Sequence[array[int]]:
        """Return nothing for a record that no peer will store."""
        example = record.example
        try:
            sequences = self._encoder.encode(example)
        except UnsupportedError as error:
            self._reject(str(error), record)
            return ()
        if self._chat is not None and isinstance(example, Conversation):
            if reason := max(self._mismatch(self._chat, side) for side in example.sides):
                self._reject(reason, record)
                self.skip.append(index)
                if len(self.skip) > SKIP_MAX:
                    raise self._refusal()
                return ()
            self._account(
                sequences, notes(self._chat, example), record.source, is_pair=bool(example.rejected)
            )
        self._matched += 1
        return sequences

    def require_majority(self) -> None:
        if self._matched <= len(self.skip):
            raise self._refusal()

    def _account(
        self, sequences: Sequence[array[int]], changes: list[str], source: str, *, is_pair: bool
    ) -> None:
        limit = f"{self._limit} tokens (see `murmura new PATH --context N`)"
        if not any(learns_within(tokens, self._limit) for tokens in sequences):
            self._report.skip(f"no answer within {limit}", source)
            return
        if is_pair and not differ_within(sequences[0], sequences[1], self._limit):
            self._report.skip(f"the two answers do not differ within {limit}", source)
            return
        if max(map(len, sequences)) > self._limit:
            changes = [*changes, f"truncated to {limit}"]
        for change in changes:
            self._report.note(change, source)

    def _reject(self, reason: str, record: Record) -> None:
        self._report.skip(reason, record.source)
        self._first_problem = self._first_problem or f"{record.source}: {reason}"

    def _refusal(self) -> DataError:
        return DataError(
            f"the model's chat template cannot be applied to this dataset: {self._first_problem}"
        )

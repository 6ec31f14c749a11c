"""Describe the columns of sampled rows. Medians and shares keep an odd row from deciding anything."""

from __future__ import annotations

import re
import statistics
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, Final, TypeAlias

from murmura.swarm.inputs.data.examples.layout import key_of
from murmura.swarm.inputs.data.examples.row import is_number, structured, text_of
from murmura.swarm.inputs.data.tasks import names

Rows: TypeAlias = Sequence[Mapping[str, Any]]

MOST: Final = 0.9
FEW: Final = 0.1
PASSAGE_BYTES: Final = 80
_PHRASE_BYTES: Final = 12
_PARSED_CELLS: Final = 50
_CHARACTERS_MAX: Final = 600
WORD: Final = re.compile(r"[^\W\u2e80-\u9fff]+|\w")
"""Chinese and Japanese have no spaces, so each of their characters counts as a word."""
_DATE_OR_URL: Final = re.compile(
    r"https?://\S+|\d\d?:\d\d:[\d.,]+|\d{1,4}([-/.])\w{1,3}\1\d{2,4}([ T][\d:.+ APMZ-]+)?"
    r"|(\w{3},? ){1,2}[\w ]{1,12} \d\d:\d\d:\d\d[\w +-]{0,12}"
)
_CODE: Final = re.compile(r"(?a)(?!-?\d*\.\d+\Z)(?=\D*\d)[\w.:#/-]{1,80}")


class Column:
    def __init__(self, name: str, cells: Sequence[Any]) -> None:
        self.name = name
        self.key = key_of(name)
        self.texts = [text_of(cell).strip() for cell in cells]
        self._filled = [text for text in self.texts if text]
        self.filled_share = len(self._filled) / len(self.texts)
        self.distinct = len(set(self._filled))

    def is_named(self, *patterns: re.Pattern[str]) -> bool:
        return names.is_named(self.name, *patterns)

    @cached_property
    def length(self) -> float:
        """In UTF-8, so that Chinese counts about as much as English."""
        return statistics.median(len(text.encode(errors="replace")) for text in self._filled)

    @cached_property
    def words(self) -> list[list[str]]:
        """Those at the start of each cell, in lower case."""
        starts = (text[:_CHARACTERS_MAX].casefold().replace("_", " ") for text in self.texts)
        return [WORD.findall(start) for start in starts]

    @cached_property
    def varies(self) -> bool:
        """In all but a tiny table, more than one row must differ from the rest."""
        ((_, commonest),) = Counter(self.texts).most_common(1)
        return len(self.texts) - commonest > min(1, FEW * len(self.texts))

    @property
    def is_categorical(self) -> bool:
        return 2 * self.distinct <= len(self._filled) and self.length < PASSAGE_BYTES

    @cached_property
    def is_numeric(self) -> bool:
        return self.share(is_number) >= MOST

    @cached_property
    def is_flat(self) -> bool:
        """Whether the cells are neither lists nor objects."""
        cells = self._filled[:_PARSED_CELLS]
        return 2 * sum(isinstance(structured(text), str) for text in cells) > len(cells)

    @cached_property
    def is_prose(self) -> bool:
        has_words = self.share(lambda text: " " in text or not text.isascii()) > FEW
        return has_words and self.length >= _PHRASE_BYTES and self.is_flat

    @cached_property
    def is_metadata(self) -> bool:
        if self.is_named(*names.TARGETS, names.PERHAPS_LABEL, names.INPUT):
            return False
        return self.is_identifier or self.is_named(names.METADATA, names.RATING)

    @cached_property
    def is_identifier(self) -> bool:
        """Whether it holds IDs, dates or URLs, judged by the name or else by the values."""
        if self.is_named(*names.TARGETS, names.PERHAPS_LABEL, names.INPUT):
            return False
        is_flag = self.is_categorical and self.distinct == 2  # such as `paid` or `valid`
        has_sentences = self.share(lambda text: text.count(" ") > 2) > 1 / 2  # such as `said`
        if self.is_named(names.IDENTIFIER) and not (is_flag or has_sentences):
            return True
        is_unique = self.distinct >= MOST * len(self._filled)
        has_codes = is_unique and self.share(_CODE.fullmatch) >= MOST
        return has_codes or self.share(_DATE_OR_URL.fullmatch) >= MOST

    def share(self, holds: Callable[[str], object]) -> float:
        """Return the share of the filled cells for which a condition holds."""
        return sum(bool(holds(text)) for text in self._filled) / len(self._filled)

    def repeats(self, other: Column) -> bool:
        """Tell whether it contains another column, as a row that is rendered with a template does."""
        pairs = zip(self.texts, other.texts, strict=True)
        found = (theirs in ours for ours, theirs in pairs if theirs)
        return other.is_prose and statistics.fmean(found) >= MOST

    def follows_from(self, other: Column) -> bool:
        """Tell whether it only restates another column, as the number of a class does its name."""
        pairs = Counter(zip(other.texts, self.texts, strict=True))
        commonest = {theirs: count for (theirs, _), count in reversed(pairs.most_common())}
        exceptions = len(self.texts) - sum(commonest.values())
        is_function = other.is_categorical and exceptions <= min(1, FEW * len(self.texts))
        return is_function or self.texts == other.texts


def tables_in(rows: Rows) -> Iterator[Rows]:
    """Yield the rows of each frequent set of columns, the commonest first, with only these columns."""
    for rank, (header, count) in enumerate(Counter(map(frozenset, rows)).most_common()):
        if rank and count <= FEW * len(rows):
            return
        orders = Counter(tuple(row) for row in rows if row.keys() == header)
        ((order, _),) = orders.most_common(1)
        yield [{name: row[name] for name in order} for row in rows if row.keys() >= header]


def profile_of(table: Rows) -> list[Column]:
    """Return the columns that are not empty, with one for each language of a `translation` object."""
    columns = []
    for name in table[0]:
        cells = [row[name] for row in table]
        objects = [cell for cell in cells if isinstance(cell, dict)]
        if key_of(name) == "translation" and 2 * len(objects) > len(cells):
            for key in next(tables_in(objects))[0]:
                texts = [cell.get(key) if isinstance(cell, dict) else None for cell in cells]
                columns.append(Column(f"{name}.{key}", texts))
        else:
            columns.append(Column(name, cells))
    return [column for column in columns if column.distinct]

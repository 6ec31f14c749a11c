"""User-facing data errors."""

from __future__ import annotations

from typing import Final

from murmura.protocols.errors import DataError as DataError

MEMORY_SHARE: Final = 4
"""Text may use half of a node's memory limit, and is briefly in memory twice."""
ENCODING_HINT: Final = "set its encoding with `murmura new PATH --encoding NAME > run.toml`"
OWN_DATA_HINT: Final = (
    "Members can bring different text to a run from `murmura new PATH --own-data`"
)
DATA_SETTING: Final = "the `data` setting (`murmura run --data PATH`)"
"""Many commands read data, so hints name a whole command and never a bare flag."""


class TooLargeError(DataError):
    """There is more text than this node has memory for."""

    def __init__(self, pattern: str, text_max: int) -> None:
        """Args:
        text_max: The limit in bytes: the node's memory limit divided by MEMORY_SHARE.
        """
        super().__init__(
            f"the text at {pattern} is larger than the {text_max >> 20} MB allowed by"
            f" `murmura run --memory-max-mb {text_max * MEMORY_SHARE >> 20}`: raise that limit, or lower bytes_max in the run file"
        )


class UnreadableError(Exception):
    """A file cannot be read as text. The message follows the file's name, as in `is damaged`."""


class EncodingError(UnreadableError):
    """A text file is in none of the encodings that were tried."""


class ColumnsError(UnreadableError):
    """A table lacks the columns of the task."""


class ParserUnavailableError(UnreadableError):
    """This machine could not parse a file, which may well be intact."""


class ContentError(UnreadableError):
    """The file's bytes alone make it unreadable, so every machine finds the same."""


class DataMismatchError(DataError):
    """The files here are not the ones the run names."""

    def __init__(
        self, *, where: str, expected: str, found: str, files: int, note: str = ""
    ) -> None:
        """Args:
        note: A suffix for the message, starting with a comma.
        """
        super().__init__(
            f"the text at {where} ({files} files) is not what this run trains on: its hash is {found}, "
            f"expected {expected}; point {DATA_SETTING} at the run's text"
            + (", or use the Python version the run was made with" if "{stdlib}" in where else "")
            + f"{note}. {OWN_DATA_HINT}"
        )
        self.where = where
        self.expected = expected
        self.found = found


class NeedsModelError(DataError):
    """The built-in model cannot learn conversations."""

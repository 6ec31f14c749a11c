"""The lines of the report on a new run. Commands select them by topic and level, never by wording."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Self, TypeAlias


class Level(Enum):
    PROGRESS = auto()
    """Says what takes time, and is outdated afterwards."""
    DETAIL = auto()
    """For the whole report. Only these notes may refer to the run file."""
    SUMMARY = auto()
    """Every user should read it."""
    WARNING = auto()
    """The run may not be what the user wants."""


class Topic(Enum):
    DOWNLOAD = auto()
    ROWS = auto()
    COLUMNS = auto()
    OMISSIONS = auto()
    VALIDATION = auto()
    EXAMPLE = auto()
    MODEL = auto()
    GOAL = auto()
    MEMORY = auto()
    LENGTH = auto()
    OPTIMIZER = auto()
    TIME = auto()
    DISK = auto()
    MEMBERS = auto()

    def progress(self, text: str) -> Note:
        return Note(self, Level.PROGRESS, text)

    def detail(self, text: str) -> Note:
        return Note(self, Level.DETAIL, text)

    def summary(self, text: str) -> Note:
        return Note(self, Level.SUMMARY, text)

    def warning(self, text: str) -> Note:
        return Note(self, Level.WARNING, f"Warning: {text}")


class Note(str):
    """A line as it is printed. It is a string, because programs pass callbacks that expect one."""

    __slots__ = ("level", "topic")
    topic: Topic
    level: Level

    def __new__(cls, topic: Topic, level: Level, text: str) -> Self:
        note = super().__new__(cls, text)
        note.topic = topic
        note.level = level
        return note

    def __reduce__(self) -> tuple[type[Self], tuple[Topic, Level, str]]:
        """Support `copy` and `dataclasses.asdict`."""
        return type(self), (self.topic, self.level, str(self))


Say: TypeAlias = Callable[[Note], None]


def only_progress(say: Say) -> Say:
    """For work that is repeated later, which reports its findings then."""

    def progress(note: Note) -> None:
        if note.level is Level.PROGRESS:
            say(note)

    return progress

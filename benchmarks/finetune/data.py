"""The questions and answers that both trainers use."""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import TypedDict

import click


class Example(TypedDict):
    """TRL's conversational prompt-completion format."""

    prompt: list[dict[str, str]]
    completion: list[dict[str, str]]


def copy_rows(source: Path, folder: Path, count: int) -> list[Example]:
    """Copy the first rows of a JSONL file into `folder`, and return them as examples."""
    try:
        with source.open(encoding="utf-8") as file:
            lines = list(itertools.islice(filter(str.strip, file), count))
        examples = [_example(json.loads(line)) for line in lines]
    except OSError as error:
        raise _bad_data(f"cannot read {source}: {error.strerror}") from error
    except (KeyError, TypeError, ValueError) as error:
        raise _bad_data(f"{source} has an invalid row: {error!r}") from error
    if len(examples) < count:
        raise _bad_data(f"{source} has {len(examples)} rows, but {count} are needed")
    folder.mkdir(exist_ok=True)
    (folder / source.name).write_text("".join(lines), "utf-8")
    return examples


def _example(row: dict[str, str]) -> Example:
    return Example(
        prompt=[{"role": "user", "content": row["question"]}],
        completion=[{"role": "assistant", "content": row["answer"]}],
    )


def _bad_data(problem: str) -> click.UsageError:
    return click.UsageError(
        f"{problem}. Pass --data DIR, a directory with GSM8K's train.jsonl and test.jsonl, or other"
        ' files of those names with a "question" and an "answer" in each row.'
    )

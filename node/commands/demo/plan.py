"""A scenario's run and fault schedule."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.node.errors import NodeError
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.run import RunSpec, TextSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.legacy.text import read_text

STDLIB: Final = "{stdlib}/*.py"
"""Text available wherever Python is. Subpackages are excluded: 4.7 MB loads faster than 16."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The run, and the step or per-node batch at which each event happens."""

    run: RunSpec
    run_file: Path
    kill_at: int
    join_at: int


def write_plan(run_file: Path, text: str, *, kill_at: int, join_at: int) -> Plan:
    """Write the run file and read it back as every node will."""
    run_file.write_text(text, "utf-8")
    return Plan(run=read_run_file(run_file), run_file=run_file, kill_at=kill_at, join_at=join_at)


def text_table(data: str) -> tuple[str, bytes]:
    """Return a run file's `[data]` table and its text. Raises NodeError if there is no text.

    Args:
      data: a file, directory or glob; empty selects the standard library's sources.
    """
    pattern = str(Path(data).expanduser().absolute()) if data else STDLIB
    try:
        text = read_text(pattern, bytes_max=TextSpec(pattern=pattern, sha256="0" * 64).bytes_max)
    except DataError as error:
        raise no_text(error) from error
    # A JSON string is a TOML basic string, whatever is in the path.
    table = f'[data]\npattern = {json.dumps(pattern)}\nsha256 = "{text.sha256}"\n'
    return table, text.data


def no_text(error: DataError) -> NodeError:
    """Explain what to do about an unusable text."""
    return NodeError(str(error), "--data takes any text file or directory")

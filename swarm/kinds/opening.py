"""Opens a run's text, whatever its data kind."""

from __future__ import annotations

from pathlib import Path

from murmura.protocols.run import RunSpec, ShardsSpec
from murmura.swarm.data.corpus.opening import open_text
from murmura.swarm.data.sequences import RunText
from murmura.swarm.data.shards.opening import open_shards


def open_run_text(
    run: RunSpec,
    *,
    path: str = "",
    kept_in: Path | None = None,
    memory_max_bytes: int | None = None,
) -> RunText:
    """The arguments are those of `open_text`. Raises DataError."""
    if isinstance(run.data, ShardsSpec):
        return open_shards(run, path)
    return open_text(run, path=path, kept_in=kept_in, memory_max_bytes=memory_max_bytes)

"""The data kind `shards`. A node that trains opens them through its `Feed` instead."""

from __future__ import annotations

import shutil
import tempfile
import weakref
from pathlib import Path

from murmura.protocols.run import RunSpec, ShardsSpec
from murmura.swarm.inputs.data.shards.opening import (
    CACHE_BYTES,
    Opening,
    rebuilt_list,
    sources_of,
    stored_list,
)
from murmura.swarm.inputs.data.shards.text import ShardedText
from murmura.swarm.inputs.kinds.data.base import DataKind, Reading


class ShardsKind(DataKind[ShardsSpec]):
    def open(self, run: RunSpec, reading: Reading) -> ShardedText:
        """Open a corpus from this machine or the Hub, with a temporary cache."""
        spec = self.spec
        place = reading.path or spec.pattern
        folder = Path(tempfile.mkdtemp(prefix="murmura-shards-"))
        try:
            sources = sources_of(spec, place)
            shards = stored_list(spec, folder) or rebuilt_list(spec, place, sources.hub)
            opening = Opening(
                run, shards, sources, folder, vocabulary=reading.vocabulary, cache_bytes=CACHE_BYTES
            )
            opening.finish()
        except BaseException:
            shutil.rmtree(folder)
            raise
        weakref.finalize(opening.text, shutil.rmtree, folder, ignore_errors=True)
        return opening.text

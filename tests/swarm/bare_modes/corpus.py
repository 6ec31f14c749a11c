"""A sharded corpus on two subjects."""

from __future__ import annotations

import functools
import io
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, redirect_stderr
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from unittest import mock

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.protocols.run import RunSpec, ShardsSpec, run_from_plain
from murmura.swarm.inputs.data.shards.extraction import extract
from murmura.swarm.runtime.state.files import replacing, write_all
from testkit.virtual.machine import VirtualThread
from testkit.world.inputs import write_corpus

_extracted: Final[dict[bytes, tuple[bytes, Any]]] = {}


@functools.cache
def sharded_run(folder: Path, *, context: int, tokens: int, **choices: Any) -> tuple[RunSpec, Path]:
    """Write a corpus of about this many tokens. Return a run of one shard at a time, and its path."""
    from testkit.swarm.huggingface.folders import make_folder  # loads transformers

    corpus = folder / "corpus"
    write_corpus(corpus, tokens)
    model = make_folder(folder / "model", weights=False, num_hidden_layers=1, hidden_size=16)
    with (
        redirect_stderr(io.StringIO()),
        mock.patch.dict("os.environ", MURMURA_STATE_DIR=str(folder / "state")),
    ):
        text = run_file_for(
            str(corpus), model=str(model), shards=True, context=context, batch=8, **choices
        )
    run = run_from_plain(tomllib.loads(text))
    assert isinstance(run.data, ShardsSpec)
    return replace(run, data=replace(run.data, mix=1)), corpus


@contextmanager
def at_small_scale() -> Iterator[None]:
    """Look ahead by much less than a shard, as in a real corpus, and parse each shard only once."""
    with (
        mock.patch("murmura.swarm.collective.workloads.prefetch._MARGIN_TOKENS", 128),
        mock.patch("murmura.swarm.inputs.data.shards.store.extract", _extract_once),
        mock.patch("murmura.node.daemon.files.shards.ComputeThread", _virtual_thread),
        mock.patch("murmura.node.daemon.files.sharing.ComputeThread", _virtual_thread),
    ):
        yield


def _virtual_thread(name: str, *, nice: int) -> nullcontext[VirtualThread]:
    return nullcontext(VirtualThread())


def _extract_once(
    source: Path, target: Path, *, growing: Callable[[int], None], **options: Any
) -> Any:
    if (raw := source.read_bytes()) not in _extracted:
        result = extract(source, target, growing=growing, **options)
        _extracted[raw] = target.read_bytes(), result
        return result
    text, result = _extracted[raw]
    growing(len(text))
    with replacing(target) as file:
        write_all(file, text)
    return result

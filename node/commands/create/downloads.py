"""Tell the founder of a pipeline where its nodes get their weights, and how much they download."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from murmura.protocols.learning.notes import Note, Topic
from murmura.swarm.inputs.files.weights import may_be_tied, stage_tensors, tensor_spans
from murmura.swarm.inputs.model_files.folder import weight_files
from murmura.swarm.inputs.models.cut import Cut


def download_notes(folder: Path, cuts: Sequence[Cut], *, from_hub: bool) -> Iterator[Note]:
    """Reads only the headers of the weight files. Raises DataError."""
    if from_hub:
        yield from _sizes(folder, cuts)
    elif len(cuts) > 1:
        yield (
            Topic.DOWNLOAD.detail(
                "Download: members get their stages from this machine. While it is away, a replacement"
                " can get only the layers that other members have hosted. To avoid that, name a Hub"
                " model, or give another member a copy for `murmura run --model DIR`"
            )
        )


def _sizes(folder: Path, cuts: Sequence[Cut]) -> Iterator[Note]:
    files = {path: tensor_spans(path) for path in weight_files(folder, partial=True)}
    sizes = {name: len(span) for spans in files.values() for name, span in spans.items()}
    for stage, cut in enumerate(cuts):
        names = stage_tensors(sizes, cut, tied=may_be_tied(folder))
        fetched = sum(path.stat().st_size for path in files if names & files[path].keys())
        kept = sum(sizes[name] for name in names)
        yield Topic.DOWNLOAD.detail(
            f"Download: stage {stage} fetches {fetched / 1e6:,.0f} MB, and keeps {kept / 1e6:,.0f} MB"
        )
    if len(files) == 1:
        yield Topic.DOWNLOAD.detail(
            "  The weights are one file with one published hash, so each node reads all of it once"
        )

"""Scores exports with `murmura eval`, on a machine that has taken no part in the run."""

from __future__ import annotations

import json
import math
from pathlib import Path

from benchmarks.week.group import BASE_MODEL, Group
from murmura.protocols.learning.loss_limits import BYTE_LOSS
from murmura.swarm.inputs.model_files.folder import ADAPTER_CONFIG, CONFIG, read_json
from testkit.world.inputs import SHARDS, write_corpus, write_pairs, write_text
from testkit.world.node import Node


async def loss_of(group: Group, export: Path, expert: str = "") -> float:
    """Return the loss on text, or for preferences the negated lead of the chosen answers."""
    _name_whole_base(export)
    examiner = Node("examiner", group.world.internet)
    data = _write_test_data(group, examiner.files)
    flags = f"--expert {expert}" if expert else ""
    output = await examiner.output(f"eval {export} {data} {flags} --no-before --limit 32 --json")
    report = json.loads(output)
    (scores,) = (report["pairs"] or report["text"]).values()
    value = scores.get("lead", scores.get("loss"))
    if value is None:
        return math.inf
    return float(-value if report["pairs"] else value)


async def initial_loss(group: Group) -> float:
    """An untrained model predicts all tokens about equally."""
    kind = group.run.kind
    if kind.base is None:
        return BYTE_LOSS
    if not kind.is_pretrained:
        return math.log(read_json(BASE_MODEL / CONFIG)["vocab_size"])
    adapters = group.founder.files / f"{group.run.name}-adapters"
    return await loss_of(group, adapters if adapters.exists() else BASE_MODEL.absolute())


def _name_whole_base(export: Path) -> None:
    """The exporting node may have only its own stage."""
    base = {"base_model_name_or_path": str(BASE_MODEL.absolute())}
    for path in export.rglob(ADAPTER_CONFIG):
        path.write_text(json.dumps(read_json(path) | base))


def _write_test_data(group: Group, folder: Path) -> Path:
    path = folder / "test.jsonl"
    match group.run.kind.data:
        case "pairs":
            write_pairs(path)
        case "shards":  # of both subjects
            write_corpus(folder / "corpus", tokens=2000)
            path.write_text("".join((folder / "corpus" / name).read_text() for name in SHARDS))
        case "own questions":  # the answer to all of them
            path.write_text(json.dumps({"text": "\nsesame" * 4}))
        case _:
            return write_text(folder / "test.txt", member=0, paragraphs=20)
    return path

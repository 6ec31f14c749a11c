"""Export and score this node's experts. Loads torch. All functions raise NodeError."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch

from murmura.node.errors import NodeError, file_error
from murmura.node.export.checkpoints import write_model
from murmura.node.stored.experts import StoredExperts
from murmura.swarm.answers.questions import questions_in, shuffled
from murmura.swarm.data.corpus.split import Corpus, as_corpus
from murmura.swarm.data.errors import DataError
from murmura.swarm.expert_library.expert import BASE, Expert, find
from murmura.swarm.expert_library.files import write_library
from murmura.swarm.expert_library.library import Library
from murmura.swarm.expert_library.merging import merge_helpful, merge_nearest
from murmura.swarm.export.stored_model import StoredModel
from murmura.swarm.hosting.errors import DeviceError
from murmura.swarm.inference.model import RequestError
from murmura.swarm.learner.personal import open_validation_task
from murmura.swarm.learner.task import TextTask
from murmura.swarm.mode_info import AS_TRAINED, ExportOptions
from murmura.swarm.model_files.folder import is_gguf

_ROUTED_MAX: Final = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """What `murmura export` writes. By default, all experts."""

    expert: str = ""
    personal: bool = False
    merge_to: int = 0
    device: str = "cpu"


def export_experts(
    path: Path, stored: StoredExperts, chosen: Selection, options: ExportOptions = AS_TRAINED
) -> dict[str, Any]:
    """Write a library or a single model, and return the facts that `murmura export` prints."""
    if not path.parent.is_dir():
        raise NodeError(f"the directory {path.parent} does not exist")
    with _explained(f"cannot write {path}"):
        if not (experts := stored.experts()):
            raise NodeError(
                "this node has no experts yet",
                "they arrive when a member finishes training; see `murmura status`",
            )
        if chosen.personal:
            return _export_personal(path, stored, chosen.device, options)
        if chosen.expert:
            return _export_one(path, stored, find(experts, chosen.expert), options, {})
        if options.merge or is_gguf(path):
            raise NodeError(
                "a merged model or a GGUF file holds only one expert",
                "use `murmura export PATH --expert NAME` or `murmura export PATH --personal`",
            )
        is_merged = 0 < chosen.merge_to < len(experts)
        experts = merge_nearest(experts, chosen.merge_to or len(experts))
        size = write_library(path, stored.run, experts, stored.format.zeros(), options.dtype)
    facts = {"run": stored.run.name, "run_id": str(stored.run.run_id), "bytes": size}
    if is_merged and stored.run.teaches_facts:
        facts["warnings"] = ["merged experts forget some facts; check them with `murmura eval`"]
    return {"schema_version": 1, "path": str(path), **facts, "experts": [e.name for e in experts]}


def _export_personal(
    path: Path, stored: StoredExperts, device: str, options: ExportOptions
) -> dict[str, Any]:
    library = stored.library(device)
    loss = _loss_of(library, open_validation_task(stored.run, stored.folder))
    if (merged := merge_helpful(library.experts(), loss)) is BASE:
        raise NodeError("no expert lowers the loss on your data", "see `murmura experts --score`")
    return _export_one(path, stored, merged, options, {"validation_loss": round(loss(merged), 4)})


def _export_one(
    path: Path, stored: StoredExperts, expert: Expert, options: ExportOptions, about: dict[str, Any]
) -> dict[str, Any]:
    model = StoredModel(expert.steps, expert.adapters or stored.format.zeros(), about)
    facts = write_model(path, stored.run, model, options)
    return {"schema_version": 1, **facts, "expert": expert.name}


def score_experts(stored: StoredExperts, device: str) -> dict[str, dict[str, float | None]]:
    """Return each expert's loss on this member's validation data, and its share of those rows."""
    with _explained("cannot score the experts"):
        task = open_validation_task(stored.run, stored.folder)
        library = stored.library(device)
        routed = Counter(_routes(library, as_corpus(task.text)))
        loss = _loss_of(library, task)
        losses = {expert.name: loss(expert) for expert in (*library.experts(), BASE)}
    return {
        name: {
            "loss": round(value, 4) if math.isfinite(value) else None,
            "routed": round(routed[name] / max(1, routed.total()), 4),
        }
        for name, value in losses.items()
    }


def _routes(library: Library, corpus: Corpus) -> Iterator[str]:
    rows = shuffled(corpus.validation)[:_ROUTED_MAX]
    model = library.model
    for passage in rows[rows["is_text"]]:
        yield library.choose_for_passage(corpus.read(passage)).name
    if model.chat is not None:
        for question in questions_in(corpus, rows[~rows["is_text"]], model.tokenizer, model.chat):
            yield library.choose_for_question(question).name


def _loss_of(library: Library, task: TextTask) -> Callable[[Expert], float]:
    def loss(expert: Expert) -> float:
        with library.using(expert):
            try:
                return task.evaluate(library.model.module).loss
            finally:
                library.model.module.eval()

    return loss


@contextmanager
def _explained(failure: str) -> Iterator[None]:
    try:
        yield
    except (DataError, DeviceError, RequestError) as error:
        raise NodeError(str(error)) from error
    except (MemoryError, torch.OutOfMemoryError) as error:
        raise NodeError(f"{failure}: there is not enough memory") from error
    except OSError as error:
        raise file_error(error, failure) from error

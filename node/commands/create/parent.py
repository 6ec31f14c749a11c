"""Resolve a `--model` that is the result of earlier tuning: adapters, an export or a stored run."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from murmura.node.commands.create.choices import Choices, Parent
from murmura.node.commands.create.created_files import as_state_owner, keep_created, store_created
from murmura.node.commands.results.opening import export_result, open_result
from murmura.node.errors import ConfigError, file_error
from murmura.node.machine.host.config import load
from murmura.node.stored.catalogue import catalogue, find_run, is_run_name
from murmura.node.stored.exports.destination import file_stem
from murmura.node.stored.run.snapshot import snapshot_path
from murmura.protocols.learning.notes import Say, Topic
from murmura.protocols.run.model import LINEAGE_MAX, AdaptersSpec, Ancestor, LoraSpec
from murmura.protocols.run.traits import Feature, traits_of
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.base_model import recorded_revision
from murmura.swarm.inputs.huggingface.hub import is_hub_name, name_of
from murmura.swarm.inputs.model_files.folder import (
    ABOUT,
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    has_template,
    hashed_file,
    is_library,
    read_about,
)


def with_parent(choices: Choices, say: Say) -> Choices:
    """Return choices whose `model` is an ordinary one. Raises NodeError.

    Others choose the names of runs, so a path or a Hub name always wins over one.
    """
    if not choices.model or choices.parent or is_hub_name(choices.model):
        return choices
    path = Path(choices.model).expanduser().absolute()
    try:
        if os.path.exists(path):
            return _from_directory(path, choices)
        return _from_stored_run(choices, say)
    except DataError as error:
        raise ConfigError(str(error)) from error
    except OSError as error:
        raise file_error(error, "cannot prepare the model") from error


def _from_stored_run(choices: Choices, say: Say) -> Choices:
    settings = load({"state_dir": choices.state_dir} if choices.state_dir else {})
    if not is_run_name(settings.paths, choices.model):
        if "/" not in choices.model and (entries := catalogue(settings.paths)):
            raise ConfigError(
                f"there is no model directory and no run called {choices.model[:80]!r}",
                f"stored runs: {', '.join(entry.title for entry in entries)}",
            )
        return choices
    entry = find_run(settings.paths, choices.model)
    if entry.spec is None or entry.spec.model.directory is None:
        raise ConfigError(
            f"the run {entry.title} has no Hugging Face model",
            "to train it further, use `murmura amend --data PATH`",
        )
    settings = replace(settings, paths=replace(settings.paths, named_run=entry.run_id))
    with as_state_owner(choices.state_dir), snapshot_path(settings.paths) as export:
        result = open_result(settings, lambda line: say(Topic.MODEL.summary(line)))
        facts = export_result(result, export, {})
        if facts["step"] is not None and facts["step"] < entry.spec.training.steps:
            raise ConfigError(
                f"the run {entry.title} has only reached step {facts['step']:,}",
                "let it finish, or pass what `murmura export RUN PATH` writes as the model",
            )
        return _from_directory(export.rename(export.with_name(file_stem(entry.spec.name))), choices)


def _from_directory(folder: Path, choices: Choices) -> Choices:
    if is_library(folder):
        raise ConfigError(
            f"{choices.model} has several experts", "name one expert's directory in an export"
        )
    about = read_about(folder)
    if (folder / ADAPTER_CONFIG).is_file():
        return _from_adapters(folder, about, choices)
    if not about:
        return choices
    parent = Parent(lineage=_lineage(folder, about))
    return replace(choices, parent=parent, model=_lasting(folder, choices))


def _lasting(model: Path, choices: Choices) -> str:
    """An export is replaced when its run trains further, so the new run keeps its files."""
    is_export = (model / ABOUT).is_file() and not name_of(model)
    return str(keep_created(model, choices.state_dir) if is_export else model)


def _from_adapters(folder: Path, about: Mapping[str, Any], choices: Choices) -> Choices:
    from murmura.swarm.inputs.huggingface.adapters import (
        adapters_content,
        find_base,
        read_adapter_config,
    )  # loads torch

    config = read_adapter_config(folder)
    _check_options(choices, config.lora.rank)
    # Each stage comes from the Hub, so this machine needs no copy of the base model.
    is_remote = choices.stages > 1 and is_hub_name(config.base)
    base = config.base if is_remote else _lasting(find_base(folder, config), choices)
    content = adapters_content(folder, config)
    file = store_created({ADAPTER_WEIGHTS: content}, choices.state_dir) / ADAPTER_WEIGHTS
    parent = Parent(
        lineage=_lineage(folder, about),
        lora=_with_tokens(config.lora, about),
        adapters=AdaptersSpec(sha256=hashed_file(file).sha256, bytes_max=len(content)),
        adapters_file=str(file),
        revision=config.revision or recorded_revision(about),
        foreign_tokenizer=folder if has_template(folder) and not about else None,
    )
    bits = about.get("base_bits")
    is_bare = isinstance(chat := about.get("chat"), dict) and chat.get("template") == "bare"
    return replace(
        choices,
        parent=parent,
        model=base,
        rank=config.lora.rank,
        base_bits=choices.base_bits or (bits if bits in (4, 8) else None),
        chat_template=choices.chat_template and not is_bare,
    )


def _with_tokens(lora: LoraSpec, about: Mapping[str, Any]) -> LoraSpec:
    """`peft`'s config cannot say that the adapters were trained only for some tokens' rows."""
    with suppress(SchemaError):
        return decode(LoraSpec, encode(lora) | {"token_ids": about.get("untrained_tokens", [])})
    return lora


def _check_options(choices: Choices, rank: int) -> None:
    merge = (
        "write a whole model to a new PATH with `murmura export RUN PATH --merged`, and pass that"
    )
    if refusal := traits_of(choices.run_mode).refusal(choices.run_mode, Feature.ADAPTERS):
        raise ConfigError(refusal, merge)
    if choices.rank not in (0, rank):
        raise ConfigError(f"these adapters keep their rank of {rank}", f"omit the rank, or {merge}")


def _lineage(folder: Path, about: Mapping[str, Any]) -> tuple[Ancestor, ...]:
    """An earlier release's export names only its own run, and another program's names none."""
    own = {"name": about.get("run"), "run": about.get("run_id"), "step": about.get("step")}
    with suppress(SchemaError):
        return decode(tuple[Ancestor, ...], about.get("lineage") or [own])[-LINEAGE_MAX:]
    return (Ancestor(name=folder.name[:64]),)

"""Create a run file: check the choices, survey the data, draft the values, and render them once."""

from __future__ import annotations

import functools
import re
import secrets
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.conflicts import refuse_conflicts
from murmura.node.commands.create.corpus import find_corpus, shard_texts, survey_corpus
from murmura.node.commands.create.created_files import node_paths
from murmura.node.commands.create.examples import example_texts, survey_examples
from murmura.node.commands.create.findings import Findings
from murmura.node.commands.create.fitting import NeedsStagesError, fitted_draft
from murmura.node.commands.create.founder import FounderMachine
from murmura.node.commands.create.hub import hub_name
from murmura.node.commands.create.owners import security_table
from murmura.node.commands.create.parent import with_parent
from murmura.node.commands.create.planning import planned_draft
from murmura.node.commands.create.preferences import with_adapters
from murmura.node.commands.create.remote_experts import check_experts
from murmura.node.commands.create.streamed import check_disk
from murmura.node.commands.create.suggestions import suggested_models
from murmura.node.errors import ConfigError
from murmura.node.machine.host.container import cores_available
from murmura.node.modes import info_of
from murmura.protocols.learning.notes import Say, Topic, only_progress
from murmura.protocols.run import RunSpec
from murmura.protocols.run.spec import RUN_BYTES_MAX
from murmura.protocols.shown import shown
from murmura.swarm.inputs.data.errors import DataError, NeedsModelError
from murmura.swarm.inputs.data.shards.survey import Located
from murmura.swarm.inputs.hub.client import Meter
from murmura.swarm.inputs.huggingface.hub import is_hub_name

if TYPE_CHECKING:
    from murmura.node.commands.create.model_folder import ModelFolder


def create_run_file(pattern: str, choices: Choices, say: Say, meter: Meter | None = None) -> str:
    """Return a run file that is known to train, and `say` what it trains on. Raises NodeError.

    Args:
      pattern: a file, directory, glob or Hugging Face Hub dataset.
      meter: limits the downloads of that dataset and the model.
    """
    pattern = hub_name(pattern, "dataset")
    choices = replace(
        choices.with_implied(),
        model=hub_name(choices.model, "model"),
        tokenizer=hub_name(choices.tokenizer, "model"),
        confirm=functools.cache(choices.confirm),  # the data may be read more than once
    )
    choices = with_parent(choices, say)
    refuse_conflicts(choices)
    has_random_name = choices.own_data and not choices.name
    choices = replace(choices, name=choices.name or _default_name(pattern, choices))
    security = security_table(choices)
    state_dir = node_paths(choices.state_dir).state_dir
    machine = FounderMachine.read(choices.node_config(), cores_available(), state_dir)
    try:
        if choices.chooses_stages and choices.model and not choices.stages:
            _try_before_download(pattern, choices, machine, say, meter)
        corpus = None
        if choices.size:
            corpus = find_corpus(pattern, choices, has_weights=False, say=say, meter=meter)
        texts = (
            shard_texts(corpus, choices) if corpus else example_texts(pattern, choices, say, meter)
        )
        model = _open_model(choices, texts, say, meter)
        if model and choices.has_remote_experts:
            check_experts(model.spec)
        found = _survey(pattern, choices, machine, model, say, meter, corpus)
        draft = planned_draft(choices, found, model, say)
        if choices.may_add_stages:
            check_disk(draft.run(), found, downloads=False)
        if model and (is_hub_name(choices.model) or choices.parent) and not _is_split(draft.run()):
            draft = model.with_public_origin(draft, meter)
    except NeedsStagesError as error:
        split = replace(choices, stages=error.stages, has_added_stages=True)
        return create_run_file(pattern, split, say, meter)
    except NeedsModelError as error:
        memory = choices.hardware(machine).memory[0]
        raise ConfigError(str(error), suggested_models(memory)) from error
    except DataError as error:
        raise ConfigError(str(error)) from error
    if security:
        draft = draft.with_keys("security", security)
    run = draft.run()
    if len(run.canonical_bytes()) > RUN_BYTES_MAX:
        raise ConfigError(f"the model's chat format does not fit in a run of {RUN_BYTES_MAX} bytes")
    if has_random_name:
        say(
            Topic.MEMBERS.summary(
                f"The run is named {run.name}, which tells members nothing about your files;"
                " `murmura new PATH --name NAME` chooses a name"
            )
        )
    return draft.text()


def name_of(place: str) -> str:
    """Derive a run name from the text's path."""
    words = re.sub(r"[*?\[\]{}]+", " ", place.rstrip("/").rpartition("/")[2])
    return (shown(words).partition(".")[0].strip() or "my text")[:64]


def _is_split(run: RunSpec) -> bool:
    return info_of(run.mode).stages(run) > 1


def _default_name(place: str, choices: Choices) -> str:
    if choices.own_data:  # members see the name, so it must not come from a path
        return f"shared-{secrets.token_hex(3)}"
    return name_of(str(Path(place).expanduser().absolute()))


def _try_before_download(
    place: str, choices: Choices, machine: FounderMachine, say: Say, meter: Meter | None
) -> None:
    """Meet any error first: the founder of a split model needs only the weights of its own stage."""
    from murmura.node.commands.create.model_folder import open_outline  # loads torch

    progress = only_progress(say)
    if model := open_outline(choices, progress):
        found = _survey(place, choices, machine, model, progress, meter)
        draft = fitted_draft(with_adapters(choices, found.data), found, model, progress)
        if choices.may_add_stages:
            check_disk(draft.run(), found, downloads=True)


def _open_model(
    choices: Choices, texts: Iterable[str], say: Say, meter: Meter | None
) -> ModelFolder | None:
    if not choices.has_model:
        return None
    from murmura.node.commands.create.model_folder import open_model_folder  # loads torch

    return open_model_folder(choices, texts, say, meter)


def _survey(
    place: str,
    choices: Choices,
    machine: FounderMachine,
    model: ModelFolder | None,
    say: Say,
    meter: Meter | None,
    corpus: Located | None = None,
) -> Findings:
    if model and not choices.size:
        corpus = find_corpus(place, choices, has_weights=model.has_weights, say=say, meter=meter)
    if model and corpus:
        data = survey_corpus(corpus, choices, model, say)
    else:
        data = survey_examples(place, choices, model, say, meter)
    found = Findings(data=data, machine=machine)
    if model is None:
        return found
    attends_packed = model.attends_packed(data.context)
    return replace(
        found,
        model=model.spec,
        has_weights=model.has_weights,
        attends_packed=attends_packed,
        takes_lean_experts=model.takes_lean_experts,
    )

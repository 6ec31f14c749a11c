"""Saves a trained model as a directory that `from_pretrained` reads."""

from __future__ import annotations

import json
import logging
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from murmura.protocols.run import (
    DataSpec,
    HuggingFaceSpec,
    TurnsSpec,
)
from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.schema import encode_for_peers
from murmura.swarm.inputs.data.chat.plain import plain_template_for
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.adapters import ADAPTER_CONFIG, save_adapters
from murmura.swarm.inputs.huggingface.base_model import base_record
from murmura.swarm.inputs.huggingface.chat import template_of
from murmura.swarm.inputs.huggingface.hub import base_name_of
from murmura.swarm.inputs.huggingface.language_model import without_sampling
from murmura.swarm.inputs.huggingface.network import PREFIX
from murmura.swarm.inputs.huggingface.stopping import stop_tokens
from murmura.swarm.inputs.model_files.allowlist import (
    allowed_generation_config,
    allowed_tokenizer_config,
    selects_hub_kernel,
)
from murmura.swarm.inputs.model_files.folder import (
    ABOUT,
    CONFIG,
    GENERATION_CONFIG,
    INDEX,
    NAMED_TEMPLATES,
    PROCESSOR_CONFIGS,
    PROCESSOR_TEMPLATE,
    SMALL_FILES,
    TEMPLATE,
    TOKENIZER,
    TOKENIZER_EXTRAS,
    check_download,
    end_tokens,
    has_tokenizer_template,
    processor_template,
    read_json,
    small_files_among,
    weight_files,
)
from murmura.swarm.inputs.model_files.offline import offline
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from murmura.swarm.mode_info import Merge, merges
from murmura.swarm.results.export.huggingface.composite import as_published
from murmura.swarm.results.export.huggingface.config import export_config
from murmura.swarm.results.export.huggingface.extras import ExtraTensors
from murmura.swarm.results.export.huggingface.precision import check_dtype, converted, stored_dtype
from murmura.swarm.results.export.huggingface.seals import SEALS, STAGING, seals_of
from murmura.swarm.results.export.huggingface.shards import write_shards
from murmura.swarm.results.export.huggingface.trained import TrainedModel
from murmura.swarm.runtime.state.files import replacing, write_all

log = logging.getLogger(__name__)

_FILTERS: Final = {
    GENERATION_CONFIG: allowed_generation_config,
    "special_tokens_map.json": allowed_tokenizer_config,
    "tokenizer_config.json": allowed_tokenizer_config,
}


@offline()
def save_folder(
    path: Path,
    model: HuggingFaceSpec,
    parameters: Mapping[str, Tensor],
    about: Mapping[str, Any],
    *,
    merge: Merge = None,
    dtype: str = "",
    data: DataSpec | None = None,
    greedy: bool = False,
) -> int:
    """Write a model or adapter directory, and return its size in bytes. Raises DataError, OSError.

    Args:
      model: The run's model. The config and tokenizer come from its directory.
      parameters: All trained parameters, under their names in the run. May be lazy.
      merge: Write the whole model even if the run trains adapters.
      dtype: Type of the weights. By default, a whole model trained on `examples` keeps the type of
        its source, and everything else is float32.
      data: The run's data spec.
      greedy: Replace the source's sampling settings with greedy decoding.
    """
    if path.exists() and not path.is_dir():
        raise DataError(f"{path} is a file: name a directory for this run's model")
    if (
        path.is_dir()
        and {file.name for file in path.iterdir()} - {STAGING}
        and not (path / ABOUT).exists()
    ):
        raise DataError(f"{path} contains other files: name a new directory")
    if merge and model.lora is None:
        raise DataError("this run trains the whole model: there is nothing to merge")
    source = Path(model.folder)
    adapts = model.lora is not None and not merges(model, merge)
    check_download(source, model.sha256, model.files)
    _check_export(path, source, adapts=adapts)
    dtype = dtype or ("float32" if adapts else default_dtype(model, data))
    check_dtype(dtype)
    trained = (
        None
        if adapts
        else as_published(TrainedModel(model, parameters, original=merge == "original"), model)
    )
    chat = None if data is None else data.chat_format
    stops, template = trained_format(source, chat, data)
    told = {key: about[key] for key in ("run", "run_id", "step", "lineage") if key in about}
    if chat is not None:
        told["turns" if isinstance(chat, TurnsSpec) else "chat"] = encode_for_peers(chat)
    if adapts:
        told |= base_record(model)
    # ABOUT comes early, so that an interrupted export is recognized as ours.
    if trained is None:
        assert model.lora is not None
        named = {name.removeprefix(PREFIX): converted(t, dtype) for name, t in parameters.items()}
        path.mkdir(parents=True, exist_ok=True)
        _write_json(path / ABOUT, told)
        hub_name = model.hub or base_name_of(model)
        save_adapters(path, source, model.lora, named, hub_name=hub_name, revision=model.revision)
    else:
        extras = ExtraTensors(model, dtype)
        write_shards(path, trained, dtype, extras)
        _write_json(path / ABOUT, told)
        config = extras.matching(export_config(source, trained.network, dtype))
        _write_json(path / CONFIG, config | stops)
    _remove_small_files(path)
    if trained is not None:
        _write_json(path / GENERATION_CONFIG, trained.network.generation_config.to_diff_dict())
    _copy_small_files(source, path)
    if stops or greedy:
        file = path / GENERATION_CONFIG
        settings = (
            read_json(file) if file.exists() else {"eos_token_id": list(end_tokens(source)) or None}
        )
        settings.pop("_from_model_config", None)
        _write_json(file, (without_sampling(settings) if greedy else settings) | stops)
    _write_templates(source, path, template)
    _write_json(path / ABOUT, told | {SEALS: seals_of(path)})
    return sum(file.stat().st_size for file in path.iterdir() if file.is_file())


def default_dtype(model: HuggingFaceSpec, data: DataSpec | None) -> str:
    """Return the type in which a whole model is exported. Raises DataError."""
    if data is None or data.is_legacy:
        return "float32"
    return stored_dtype(weight_files(Path(model.folder), model.files, partial=True))


def trained_format(
    source: Path, chat: ChatFormat | TurnsSpec | None, data: DataSpec | None
) -> tuple[dict[str, Any], str]:
    """Return the stop token setting and the chat template, each empty if the source's still holds."""
    template = ""
    if isinstance(chat, TurnsSpec) and not has_tokenizer_template(source):
        template = template_of(chat)
    if chat is None and (data is None or data.is_legacy):
        return {}, template
    tokenizer = load_tokenizer(source)
    if isinstance(chat, ChatFormat) and chat.template != "model":
        template = plain_template_for(tokenizer, labels=chat.template == "labelled")
    stops = stop_tokens(source, tokenizer, chat)
    return ({} if stops == end_tokens(source) else {"eos_token_id": list(stops)}), template


def _check_export(path: Path, source: Path, *, adapts: bool) -> None:
    """Refuse an export that would damage the base model, mix two forms, or be unsafe to load."""
    if path.resolve() == source.resolve():
        raise DataError(f"{path} is this run's base model: export to a different directory")
    if (path / (CONFIG if adapts else ADAPTER_CONFIG)).exists():
        held, suffix = ("a full model", "adapters") if adapts else ("LoRA adapters", "merged")
        raise DataError(
            f"{path} already contains an export in another form ({held}): export to a different directory, such as"
            f" {path}-{suffix}"
        )
    if adapts and selects_hub_kernel(read_json(source / CONFIG)):
        raise DataError(
            f"loading these adapters would read {source / CONFIG}, which can make transformers download and run"
            " code: use `murmura export --merged`, which writes a filtered config"
        )


def _remove_small_files(path: Path) -> None:
    """Remove the optional files of an earlier export."""
    for pattern in set(SMALL_FILES) - {CONFIG, INDEX, TOKENIZER}:
        for file in list(path.glob(pattern)):
            file.unlink()


def _copy_small_files(source: Path, path: Path) -> None:
    """Copy the tokenizer and the generation settings, keeping only allowed keys."""
    for name in (*TOKENIZER_EXTRAS, *PROCESSOR_CONFIGS):
        if (source / name).is_file():
            shutil.copyfile(source / name, path / name)
    for name in small_files_among([file.name for file in source.iterdir()]):
        if name in _FILTERS:
            try:
                _write_json(path / name, _FILTERS[name](read_json(source / name)))
            except DataError as error:
                log.warning("%s is not copied to the export: %s", name, error)
        elif name != CONFIG:
            shutil.copyfile(source / name, path / name)


def _write_templates(source: Path, path: Path, trained: str) -> None:
    """Copy the source's further templates, unless the run has `trained` with one of its own."""
    if template := trained or processor_template(source):
        (path / TEMPLATE).write_text(template, "utf-8")
    for pattern in () if trained else (PROCESSOR_TEMPLATE, NAMED_TEMPLATES):
        for file in source.glob(pattern):
            target = path / file.relative_to(source)
            target.parent.mkdir(exist_ok=True)
            shutil.copyfile(file, target)


def _write_json(path: Path, data: Mapping[str, Any]) -> None:
    with replacing(path) as file:
        write_all(file, json.dumps(data, indent=2).encode() + b"\n")

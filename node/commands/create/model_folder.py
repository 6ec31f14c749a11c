"""Open the Hugging Face model of a new run. Loads torch."""

from __future__ import annotations

import functools
import shutil
import tempfile
import threading
import weakref
from collections.abc import Iterable, Set
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.downloads import download_notes
from murmura.node.commands.create.draft import Draft
from murmura.node.commands.create.hub import model_on_disk
from murmura.node.commands.create.sized_model import create_model
from murmura.node.errors import ConfigError
from murmura.protocols.learning.notes import Say, Topic
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.model import HubRevision, MixtureSpec
from murmura.swarm.inputs.data.corpus.survey import DEFAULT_LIMITS, Limits
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.files.hub_model import HubModel
from murmura.swarm.inputs.files.weights import weights_digest
from murmura.swarm.inputs.hub.client import HubClient, Meter
from murmura.swarm.inputs.hub.errors import HubError
from murmura.swarm.inputs.huggingface.causal_lm import WHOLE, check_weights, outline
from murmura.swarm.inputs.huggingface.causality import check_causal
from murmura.swarm.inputs.huggingface.cutting import check_cut
from murmura.swarm.inputs.huggingface.gguf import unpack_gguf
from murmura.swarm.inputs.huggingface.hub import find_fetched, is_hub_name, name_of
from murmura.swarm.inputs.huggingface.initial_adapters import check_initial
from murmura.swarm.inputs.huggingface.lean import lean_problem
from murmura.swarm.inputs.huggingface.loss import check_loss_in_pipeline, router_loss_weight
from murmura.swarm.inputs.huggingface.mixture import configured_balance, mixture_of
from murmura.swarm.inputs.huggingface.opening import describe, stage_outline
from murmura.swarm.inputs.huggingface.packing import can_pack
from murmura.swarm.inputs.huggingface.quantization import bitsandbytes
from murmura.swarm.inputs.huggingface.stored import reading
from murmura.swarm.inputs.huggingface.token_rows import UntrainedRows, untrained_rows
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.model_files.extra import quietly, using_libraries
from murmura.swarm.inputs.model_files.folder import (
    GGUF_SUFFIX,
    files_in,
    is_partial,
    list_version,
    weight_files,
)
from murmura.swarm.inputs.model_files.formats import Format
from murmura.swarm.inputs.model_files.offline import import_libraries
from murmura.swarm.inputs.models.cut import cut_for
from murmura.swarm.inputs.models.footprint import nf4_share
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from murmura.swarm.results.export.huggingface.precision import stored_dtype
from murmura.swarm.runtime.planning.tables import Commented

_NF4_SHARE_COMPLETE: Final = 0.99
"""The rest is norms, biases and routers, which `--base-bits` does not quantize either."""


def open_model_folder(
    choices: Choices, texts: Iterable[str], say: Say, meter: Meter | None = None
) -> ModelFolder:
    """Create, fetch or unpack the model that the options name. Raises DataError, NodeError.

    Args:
      texts: see `create_model`.
    """
    try:
        if choices.size:
            return ModelFolder(create_model(choices, texts, say), choices)
        is_split_hub_model = choices.stages > 1 and is_hub_name(choices.model)
        if is_split_hub_model and (model := _without_weights(choices, say)):
            return model
        return ModelFolder(_directory(choices, say, meter), choices)
    except OSError as error:
        raise ConfigError(f"cannot prepare the model: {error.strerror or error}") from error


def open_outline(choices: Choices, say: Say) -> ModelFolder | None:
    """Open a Hub model without its weights; None if they are on this machine. Raises DataError."""
    if not is_hub_name(choices.model) or find_fetched(choices.model):
        return None
    try:
        return _without_weights(choices, say)
    except OSError as error:
        raise DataError(f"cannot prepare the model: {error.strerror or error}") from error


class ModelFolder:
    """A model that supports the user's choices. The constructor and methods raise DataError.

    Args:
      hub: where the weights are, if `path` is temporary and has only their headers.
    """

    def __init__(self, path: Path, choices: Choices, hub: HubModel | None = None) -> None:
        self.origin = HubRevision(hub.repository.name, hub.repository.revision) if hub else None
        self._hub = hub
        self.path = path
        self._described = functools.cache(
            functools.partial(describe, path, files=list_version(path))
        )
        if hub is None and is_partial(path):
            raise DataError(f"{path} has only some stages' weights: name a complete model")
        threading.Thread(target=_hash_ahead, args=(path,), daemon=True).start()
        import_libraries()
        with using_libraries(), quietly():  # the library would advise how to use an encoder
            self.spec, self.has_weights = self._describe(choices)
        _check_nf4(path, choices)
        if not choices.size:
            check_causal(path)
        if self.has_weights:
            check_weights(path, weight_files(path))
        config = self._config
        if choices.stages:
            if not self.spec.has_balance:
                check_loss_in_pipeline(config)
            check_cut(path)
        if choices.rank and not self.has_weights:
            raise DataError(f"{path} has no weights; LoRA needs a pretrained model")
        if self.spec.adapters:
            check_initial(self.spec, stage_outline(self.spec, WHOLE).network)
        if choices.parent and choices.parent.foreign_tokenizer:
            _check_template(choices.parent.foreign_tokenizer, path)
        positions = int(getattr(config, "max_position_embeddings", None) or 1 << 20)
        self.limits = _limits(choices.context, positions)

    def spec_for(self, choices: Choices, context: int) -> HuggingFaceSpec:
        """Return `[model]` for other adapters, stages or precision, as fitting tries them."""
        spec, _ = self._describe(choices)
        is_narrow = choices.rank and self._stored_dtype != "float32"
        bits = choices.base_bits or (16 if is_narrow else 32)
        if bits < 16 and nf4_share(spec) > _NF4_SHARE_COMPLETE:
            bits = 16
        return replace(spec, context=context, base_bits=bits)

    def untrained_rows(self, *, read: Set[int], written: Set[int]) -> UntrainedRows:
        """Test the tokens that the model reads and writes in training."""
        fetch = self._hub.fill_outline if self._hub else None
        with reading(self.path):
            return untrained_rows(self.path, read=read, written=written, fetch=fetch)

    def attends_packed(self, length: int) -> bool:
        return can_pack(self._config, length)

    @property
    def takes_lean_experts(self) -> bool:
        return self._mixture is not None and not lean_problem(outline(self._config))

    def with_source(self, draft: Draft, layers: tuple[int, ...], say: Say) -> Draft:
        """Add the keys by which the nodes of a split model fetch only their stages."""
        stages = len(layers)
        cuts = [cut_for(self.spec, stages=stages, stage=s, layers=layers) for s in range(stages)]
        for line in download_notes(self.path, cuts, from_hub=self.origin is not None):
            say(line)
        if self.origin is None:
            digest = weights_digest(self.path, self.spec.files)
            comment = "lets a node download only its stage"
            return draft.with_keys(draft.run().mode, {"weights_sha256": Commented(digest, comment)})
        keys = {
            "folder": None,
            "hub": Commented(self.origin.name, "each node downloads its stage from there"),
            "revision": self.origin.revision,
        }
        return draft.with_keys("model", keys)

    def with_public_origin(self, draft: Draft, meter: Meter | None) -> Draft:
        """Name the commit of a model in the Hub cache, if anyone can download the same files there.

        The name of a private model stays on this machine, and members pass on a gated one.
        """
        if (name := name_of(self.path)) is None:
            return draft
        revision = self.path.resolve().name
        client = HubClient(meter=meter, waits=False)
        hub = HubModel.at(name, revision, uses_token=False, client=client)
        try:
            with tempfile.TemporaryDirectory(prefix="murmura-model-") as folder:
                hub.write_small_files(Path(folder), sha256=self.spec.sha256)
        except (DataError, OSError):
            return draft
        keys = {"hub": Commented(name, "members download it from there"), "revision": revision}
        return draft.with_keys("model", keys)

    def _describe(self, choices: Choices) -> tuple[HuggingFaceSpec, bool]:
        spec, has_weights = self._described(
            tied=False if choices.stages else None, rank=choices.rank
        )
        spec = choices.parent.applied_to(spec) if choices.parent else spec
        mixture = self._mixture
        # A pretrained model keeps the library's loss, which only a whole model can compute.
        if mixture and (not has_weights or (choices.stages and router_loss_weight(self._config))):
            mixture = replace(mixture, balance=configured_balance(self._config))
        return replace(spec, mixture=mixture), has_weights

    @functools.cached_property
    def _config(self) -> Any:
        return open_config(self.path)

    @functools.cached_property
    def _mixture(self) -> MixtureSpec | None:
        return mixture_of(outline(self._config))

    @functools.cached_property
    def _stored_dtype(self) -> str:
        return stored_dtype(weight_files(self.path))


def _check_nf4(folder: Path, choices: Choices) -> None:
    """Refuse what an NF4 checkpoint cannot do, from its config alone, and require bitsandbytes."""
    if Format.of(folder).method != "nf4":
        return
    if choices.all_weights or choices.expert_bits == 16 or choices.has_remote_experts:
        raise DataError(
            f"{folder} is a bitsandbytes NF4 checkpoint, on which only adapters can be trained: for"
            " --all-weights, --expert-bits 16 or --mode moe, use the model's 16-bit weights"
        )
    bitsandbytes()  # says how to install it


def _check_template(adapters: Path, base: Path) -> None:
    """A run has only its base model's template, and another program may have used its own."""
    if load_tokenizer(base, adapters).chat_template != load_tokenizer(base).chat_template:
        raise DataError(
            f"the adapters in {adapters} have another chat template than their base model:"
            " merge them with peft, save their tokenizer beside the result, and pass that directory"
        )


def _hash_ahead(path: Path) -> None:
    """`describe` finds the hashes in the cache, or meets the same error and reports it."""
    with suppress(DataError, OSError):
        files_in(path, list_version(path))


def _without_weights(choices: Choices, say: Say) -> ModelFolder | None:
    """Open a Hub model from its headers. Return None if only the Hub cache provides it."""
    name = choices.model
    revision = choices.parent.revision if choices.parent else ""
    say(
        Topic.DOWNLOAD.progress(
            f"{name} is not a local directory; reading its description on the Hugging Face Hub"
        )
    )
    with ExitStack() as stack:
        path = Path(tempfile.mkdtemp(prefix="murmura-model-"))
        stack.callback(shutil.rmtree, path, ignore_errors=True)
        try:
            hub = HubModel.at(name, revision, uses_token=True, client=HubClient(say=say)).pinned()
            hub.write_outline(path)
            model = ModelFolder(path, choices, hub)
        except DataError as error:
            cached = find_fetched(name) if isinstance(error, HubError) else None
            if cached and revision in ("", cached.name):
                say(Topic.DOWNLOAD.detail(f"Using the copy in the Hub cache, because {error}"))
                return None
            raise DataError(str(error).replace(str(path), name)) from error
        weakref.finalize(model, stack.pop_all().close)
    return model


def _directory(choices: Choices, say: Say, meter: Meter | None) -> Path:
    check = functools.partial(_check_nf4, choices=choices)
    path = Path(model_on_disk(choices.model, say, meter, check)).expanduser().absolute()
    return unpack_gguf(path) if path.suffix == GGUF_SUFFIX else path


def _limits(context: int, positions: int) -> Limits:
    if context > positions:
        raise DataError(f"a context of {context} exceeds the model's {positions} positions")
    return Limits(
        conversation=context or min(positions, DEFAULT_LIMITS.conversation),
        text=context or min(positions, DEFAULT_LIMITS.text),
    )

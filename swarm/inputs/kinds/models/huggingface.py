"""The model kind `huggingface`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.data import DataSettings
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.hub import base_name_of, is_confirmed
from murmura.swarm.inputs.kinds.models.base import Cache, Chat, ModelKind, Writer
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.model_files.folder import (
    is_only_architecture,
    is_partial,
    weight_files,
)
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.inputs.models.footprint import whole
from murmura.swarm.inputs.tokenizers.loading import Vocabulary

if TYPE_CHECKING:
    from torch import Tensor, nn

    from murmura.swarm.inputs.huggingface.causal_lm import CausalLm
    from murmura.swarm.inputs.inference.model import LanguageModel, Session
    from murmura.swarm.inputs.models.contract import StageModule


class HuggingFaceKind(ModelKind[HuggingFaceSpec]):
    library_bytes = 300 << 20

    @property
    def _folder(self) -> Path:
        return Path(self.spec.folder).expanduser()

    def packages(self, *, holds_weights: bool) -> dict[str, str]:
        packages = {"transformers": "huggingface"}
        if self.spec.lora:
            packages["peft"] = "huggingface"
        if (self.spec.base_bits == 4 or self.spec.nf4_parameters) and holds_weights:
            packages["bitsandbytes"] = "quantization"
        return packages

    def check(self, data: DataSettings) -> Vocabulary:
        from murmura.swarm.inputs.huggingface.opening import check_model
        from murmura.swarm.inputs.huggingface.targets import check_targets

        folder = check_model(self.spec)
        if data.row_files is not None:  # stored runs on other data may have unmatched targets
            check_targets(self.spec)
        return Vocabulary(str(folder), self.spec.vocabulary)

    def check_splits(self) -> None:
        from murmura.swarm.inputs.huggingface.cutting import check_cut

        check_cut(self._folder)

    def check_stages(self, data: DataSettings, stages: int, layers: tuple[int, ...]) -> None:
        from murmura.swarm.inputs.huggingface.loss import check_loss_in_pipeline
        from murmura.swarm.inputs.huggingface.targets import check_stage_targets

        if data.is_ordered:
            if not self.spec.has_balance:
                check_loss_in_pipeline(open_config(self._folder))
            check_stage_targets(self.spec, stages, layers)

    def as_stored(self) -> HuggingFaceSpec:
        """Runs without `base_bits` also keep a 16-bit base in 16 bits. The size of its files shows it."""
        spec = self.spec
        is_plain = spec.base_bits == 32 and not spec.nf4_parameters
        if spec.lora and is_plain and spec.folder and not (spec.hub and is_partial(self._folder)):
            with suppress(OSError, DataError):
                files = weight_files(self._folder, spec.files, partial=not spec.hub)
                if 0 < sum(file.stat().st_size for file in files) < 2.1 * spec.parameters:
                    return replace(spec, base_bits=16)
        return spec

    def has_untrained_tensors(self) -> bool:
        from murmura.swarm.inputs.huggingface.untrained import has_untrained_tensors

        return has_untrained_tensors(self.spec)

    def provenance(self) -> dict[str, Any]:
        """A run identifies its base model by hash, so a copy from peers may have no name."""
        spec = self.spec
        folder = self._folder.resolve()
        if spec.lora is None and is_only_architecture(folder):
            return {"from_scratch": True}
        hub_name = spec.hub or base_name_of(spec) or ""
        return {
            "base_hub_name": hub_name,
            "base_name": hub_name or ("" if folder.stem == spec.sha256 else folder.name),
            "base_is_missing": not hub_name and is_partial(folder),
            "base_revision": spec.revision,
            "base_is_unconfirmed": bool(spec.hub) and not is_confirmed(spec),
            "base_sha256": spec.sha256,
            "base_bits": spec.base_bits if spec.is_quantized else None,
            "base_is_nf4": bool(spec.nf4_parameters),
        }

    def build_stage(self, cut: Cut, seed: int) -> StageModule:
        from murmura.swarm.inputs.huggingface.network import build

        return build(self.spec, cut, seed)

    def build_lean(self, seed: int) -> StageModule:
        from murmura.swarm.inputs.huggingface.network import build

        return build(self.spec, whole(self.spec), seed, is_lean=True)

    def build_outline(self, cut: Cut) -> StageModule:
        from murmura.swarm.inputs.huggingface.opening import stage_outline

        return stage_outline(self.spec, cut)

    def reinitialize(self, module: nn.Module, build: Callable[[], nn.Module]) -> None:
        """Adapters are reset without loading the base model a second time."""
        from murmura.swarm.inputs.huggingface.adapters import initialize_adapters

        if self.spec.adapters:
            model = cast("CausalLm", module)
            model.network.load_state_dict(model.initial_adapters, strict=False)
        elif self.spec.lora:
            initialize_adapters(module.get_submodule("network"), self.spec.lora)
        else:
            super().reinitialize(module, build)

    def writer(self, module: nn.Module, chat: Chat) -> Writer:
        from murmura.swarm.inputs.huggingface.text_model import writer_of

        return writer_of(cast("CausalLm", module), self._folder, chat=chat)

    def language_model(self, open_session: Callable[[], Session], chat: Chat) -> LanguageModel:
        from murmura.swarm.inputs.huggingface.language_model import language_model

        model = language_model(self._folder, open_session, chat)
        return replace(model, context=min(model.context, self.session_context()))

    def session_context(self) -> int:
        from murmura.swarm.inputs.huggingface.decoding import cached_context

        return cached_context(open_config(self._folder))

    def open_cache(self, stage: nn.Module) -> Cache:
        from murmura.swarm.inputs.huggingface.cutting import check_cached
        from murmura.swarm.inputs.huggingface.decoding import DecoderCache

        check_cached(self._folder)
        return DecoderCache(cast("CausalLm", stage))

    def feed_together(
        self, stage: nn.Module, caches: Sequence[Cache], xs: Sequence[Tensor]
    ) -> Sequence[Tensor]:
        import torch

        from murmura.swarm.inputs.huggingface.cutting import decodes_together
        from murmura.swarm.inputs.huggingface.decoding import DecoderCache

        plain = [cache for cache in caches if isinstance(cache, DecoderCache) and cache.is_plain]
        if len(plain) < len(caches) or not decodes_together(self._folder):
            return super().feed_together(stage, caches, xs)
        y = DecoderCache.feed_together(cast("CausalLm", stage), plain, torch.cat(list(xs)))
        return torch.split(y, 1)

    def fill_untuned(self, stage: nn.Module, parameters: Mapping[str, Tensor]) -> None:
        from murmura.swarm.inputs.huggingface.causal_lm import PREFIX, open_weights
        from murmura.swarm.runtime.hosting.spool import copy_into

        if self.spec.lora:
            initial = cast("CausalLm", stage).initial_adapters
            for name, adapter in parameters.items():
                adapter[...] = initial.get(name.removeprefix(PREFIX), 0.0)
            return
        weights = open_weights(self._folder, self.spec.files, stage.network, partial=True)
        for name, parameter in parameters.items():
            copy_into(parameter, weights[name.removeprefix(PREFIX)])

"""The model of a running pipeline, as `murmura eval` sees it: a tokenizer here, and weights elsewhere."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from murmura.node.commands.results.stages import Stages, StageSession
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.huggingface.codec import TokenCodec
from murmura.swarm.inputs.inference.model import LanguageModel

if TYPE_CHECKING:
    from tokenizers import Tokenizer


@dataclass(frozen=True, slots=True, kw_only=True)
class StagedModel:
    """Has the attributes of a `TokenTextModel` that need no weights."""

    stages: Stages
    described: LanguageModel
    chat: ChatFormat | None
    stops: tuple[int, ...] = ()
    step: int | None
    """None is the model before tuning."""

    unit: ClassVar[str] = "token"

    @classmethod
    def of(cls, stages: Stages, step: int) -> StagedModel:
        described = stages.source().model
        return cls(stages=stages, described=described, chat=stages.run.data.chat, step=step)

    @property
    def run(self) -> str:
        return self.stages.run.name

    @property
    def folder(self) -> Path:
        return Path(self.stages.run.model.folder)

    @property
    def context(self) -> int:
        return self.described.context

    @property
    def tokenizer(self) -> Tokenizer:
        assert isinstance(self.described.codec, TokenCodec)
        return self.described.codec.tokenizer

    def session(self) -> StageSession:
        stages = self.stages
        return StageSession(
            stages.paths, stages.vocabulary, step=self.step, untuned=self.step is None
        )

    def language_model(self) -> LanguageModel:
        stops = self.described.stops.union(self.stops)
        return replace(self.described, open_session=self.session, stops=stops)

"""The model of this node's pipeline run, as a source of logits. Calls block and raise NodeError."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from torch import Tensor

from murmura.node.control.client import open_control
from murmura.node.errors import ControlError, NodeError, NotRunningError
from murmura.node.host.paths import Paths
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.run import RunSpec
from murmura.protocols.run.spec import run_from_plain
from murmura.protocols.staged_inference.calls import CHUNK_TOKENS
from murmura.swarm.inference.source import Source
from murmura.swarm.kinds.models.registry import model_kind
from murmura.swarm.staged_inference.client import Prediction

_SILENCE_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class Stages:
    paths: Paths
    run: RunSpec
    """Its model directory has the config and tokenizer, but may lack weights."""
    vocabulary: int
    step: int
    """The run's step when it was opened."""

    def session(self) -> StageSession:
        return StageSession(self.paths, self.vocabulary)

    def source(self) -> Source:
        run = self.run
        return Source(
            model_kind(run.model).language_model(self.session, run.data.chat_format),
            run.name,
            "through the run's stages, whose hosts can read prompts",
            Path(run.model.folder) if run.model.directory else None,
        )


def open_stages(paths: Paths) -> Stages | None:
    """Return None unless a daemon is running a pipeline."""
    try:
        with open_control(paths) as control:
            found = control.call("stages", timeout_s=_SILENCE_S)
    except NotRunningError:
        return None
    except ControlError as error:
        if error.code == "unknown-method":  # a daemon of an earlier release
            return None
        raise
    if found is None:
        return None
    run = run_from_plain(unpack_untrusted(found["run"]))
    model = run.model.located_at(found["folder"]).layered
    assert model is not None
    run = dataclasses.replace(run, model=model)
    return Stages(paths, run, model.vocabulary, found["step"])


class StageSession:
    """One sequence, cached by the stages. An exhausted quota is a ControlError with the code `busy`."""

    def __init__(self, paths: Paths, vocabulary: int) -> None:
        self.step: int | None = None
        """The step of the weights that computed the last logits."""
        self._vocabulary = vocabulary
        with ExitStack() as stack:
            self._control = stack.enter_context(open_control(paths))
            self._number = self._control.call("session_open", timeout_s=_SILENCE_S)
            stack.callback(self._release, paths)
            self._cleanup = stack.pop_all()

    def feed(self, tokens: Sequence[int]) -> Tensor:
        """Append tokens and return the logits of the next one, (vocabulary,)."""
        for start in range(0, max(1, len(tokens)), CHUNK_TOKENS):
            chunk = " ".join(map(str, tokens[start : start + CHUNK_TOKENS]))
            reply = self._control.call_patiently(
                "session_feed", silence_s=_SILENCE_S, session=self._number, tokens=chunk
            )
        prediction = Prediction(**reply)
        self.step = prediction.step
        return prediction.dense(self._vocabulary)

    def close(self) -> None:
        """Free the caches. Never raises: they also expire."""
        self._cleanup.close()

    def _release(self, paths: Paths) -> None:
        # After Ctrl-C, the session's own connection is still waiting for a reply.
        with suppress(NodeError), open_control(paths) as control:
            control.call("session_close", session=self._number)

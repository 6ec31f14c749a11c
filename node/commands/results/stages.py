"""The model of this node's pipeline run, as a source of logits. Calls block and raise NodeError."""

from __future__ import annotations

import dataclasses
import threading
from array import array
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from murmura.node.errors import ControlError, NodeError, NotRunningError
from murmura.node.machine.control.client import open_control
from murmura.node.machine.host.paths import Paths
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.run import RunSpec
from murmura.protocols.run.spec import run_from_plain
from murmura.protocols.staged_inference.calls import CHUNK_TOKENS, IDLE_S
from murmura.swarm.inputs.inference.source import Source
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.results.staged_inference.client import Prediction

_REQUEST_TOKENS: Final = 32 * CHUNK_TOKENS
"""Fits a control request. The stages work on its chunks concurrently."""
_SILENCE_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class Stages:
    paths: Paths
    run: RunSpec
    """Its model directory has the config and tokenizer, but may lack weights."""
    vocabulary: int
    step: int
    """The run's step when it was opened."""
    takes_drafts: bool = False

    def session(self) -> StageSession:
        return StageSession(self.paths, self.vocabulary, interactive=True)

    @contextmanager
    def holding(self) -> Iterator[int]:
        """Have the stages keep their present weights while training continues, and yield their step."""
        ended = threading.Event()

        def renew() -> None:
            while not ended.wait(IDLE_S / 4):
                session.renew()

        with closing(StageSession(self.paths, self.vocabulary)) as session:
            session.losses([0, 0])
            assert session.step is not None
            threading.Thread(target=renew, daemon=True).start()
            try:
                yield session.step
            finally:
                ended.set()

    def source(self) -> Source:
        run = self.run
        model = model_kind(run.model).language_model(self.session, run.data.chat_format)
        return Source(
            dataclasses.replace(model, sampling={"temperature": 0.0}) if run.is_greedy else model,
            run.name,
            "through the run's stages, whose hosts can read prompts",
            Path(run.model.folder) if run.model.directory else None,
            open_verifier=self.session if self.takes_drafts else None,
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
    return Stages(paths, run, model.vocabulary, found["step"], found.get("drafts", False))


class StageSession:
    """One sequence, cached by the stages. An exhausted quota is a ControlError with the code `busy`.

    Args:
      step: insist on these weights; see `Stages.holding`.
      untuned: use the pretrained model.
      interactive: see `GenerationClient.open`.
    """

    def __init__(
        self,
        paths: Paths,
        vocabulary: int,
        *,
        step: int | None = None,
        untuned: bool = False,
        interactive: bool = False,
    ) -> None:
        self.step: int | None = None
        """The step of the weights that computed the last logits."""
        self._vocabulary = vocabulary
        self._paths = paths
        self._wanted_step = step
        with ExitStack() as stack:
            self._control = stack.enter_context(open_control(paths))
            self._number = self._control.call(
                "session_open",
                timeout_s=_SILENCE_S,
                step=step,
                untuned=untuned,
                interactive=interactive,
            )
            stack.callback(self._notify, "session_close")
            self._cleanup = stack.pop_all()

    def feed(self, tokens: Sequence[int]) -> Tensor:
        """Append tokens and return the logits of the next one, (vocabulary,)."""
        for start in range(0, max(1, len(tokens)), _REQUEST_TOKENS):
            reply = self._send("session_feed", tokens[start : start + _REQUEST_TOKENS])
        return Prediction(**reply).dense(self._vocabulary)

    def verify(self, tokens: Sequence[int], drafts: Sequence[int], *, discard: int) -> Tensor:
        """See `Verifier`. A session uses either this or `feed`."""
        while len(tokens) > _REQUEST_TOKENS:
            self._send("session_verify", tokens[:_REQUEST_TOKENS], drafts=0, discard=discard)
            tokens = tokens[_REQUEST_TOKENS:]
            discard = 0
        reply = self._send(
            "session_verify", [*tokens, *drafts], drafts=len(drafts), discard=discard
        )
        return Prediction(**reply).rows(self._vocabulary)

    def losses(self, tokens: Sequence[int]) -> list[float]:
        """Return the cross entropy of each token but the first. The session must be new."""
        nats = array("f")
        for start in range(0, len(tokens) - 1, _REQUEST_TOKENS):
            reply = self._send("session_score", tokens[start : start + _REQUEST_TOKENS + 1])
            nats.frombytes(reply["nats"])
        return nats.tolist()

    def renew(self) -> None:
        """Postpone the expiry. Never raises, and may be called from any thread."""
        self._notify("session_renew")

    def close(self) -> None:
        """Free the caches. Never raises: they also expire."""
        self._cleanup.close()

    def _send(self, method: str, tokens: Sequence[int], **params: Any) -> Any:
        reply = self._control.call_patiently(
            method,
            silence_s=_SILENCE_S,
            session=self._number,
            tokens=" ".join(map(str, tokens)),
            **params,
        )
        self.step = reply["step"]
        if self._wanted_step not in (None, self.step):
            raise NodeError(
                f"the stages no longer have the weights of step {self._wanted_step}",
                "a host has left or restarted: try again",
            )
        return reply

    def _notify(self, method: str) -> None:
        # After Ctrl-C, the session's own connection is still waiting for a reply.
        with suppress(NodeError), open_control(self._paths) as control:
            control.call(method, session=self._number)

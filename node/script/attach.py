"""`murmura.attach`: the steps of any torch optimizer take part in a run, and all else stays as it is.

swarm = murmura.attach(optimizer, invite, model=model)
for x, y in batches:
    optimizer.zero_grad()
    loss_of(model(x), y).backward()
    optimizer.step()
swarm.leave()
"""

from __future__ import annotations

import atexit
import logging
import sys
import threading
import time
import weakref
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Final

import torch
import trio

from murmura.node.errors import ConfigError, NodeError, UnavailableError
from murmura.node.script.attachable import innermost, trained_by
from murmura.node.script.join import Swarm, join
from murmura.node.script.optimizer import MODES, ScriptMode, Strategy, attached_run
from murmura.node.script.progress import ProgressLine
from murmura.protocols.ids import RunID
from murmura.protocols.run import RunSpec, ScriptModelSpec
from murmura.swarm.learner.attached import AttachedLearner
from murmura.swarm.learner.script import NetworkEndedError, ScriptThread
from murmura.swarm.mode import Mode, RunContext

log = logging.getLogger(__name__)

_SILENT_S: Final = 5.0
"""A wait that is longer is explained."""

_of_optimizer: Final[weakref.WeakKeyDictionary[torch.optim.Optimizer, Attachment]] = (
    weakref.WeakKeyDictionary()
)
_of_thread: Final[dict[tuple[int, RunID], Attachment]] = {}
"""One thread cannot be two peers of a run: each would wait for the other's next step."""


def attach(
    optimizer: torch.optim.Optimizer,
    swarm_or_invite: Swarm | str | None = None,
    *,
    model: torch.nn.Module,
    strategy: Strategy | None = None,
    steps: int | None = None,
    steps_done: int = 0,
    average_statistics: bool = False,
    name: str = "attached",
    state_dir: str | Path | None = None,
    listen: Sequence[str] = ("/ip4/0.0.0.0/tcp/0",),
) -> Attachment:
    """Have the steps of an optimizer take part in a run, from now until `leave()`, or the end of the program.

    After each step the model may be averaged with those of others. Its parameters stay the tensors that they are. Attaching
    waits until there is a model to go on from: the script's, or a friend's where the run is under way. The same call again, as
    when a cell of a notebook is run twice, changes nothing.

    Args:
      optimizer: any of torch.optim but LBFGS, or one that wraps it, as accelerate's do.
      swarm_or_invite: of a run that friends are in; None begins one and prints its invite.
      model: what the optimizer trains, compiled or wrapped or not. Friends need the same names and shapes, in any dtype.
      strategy: how to average. None takes the run's, or DiLoCo for a new one.
      steps: of a new run: after so many all have the same model, `finished` is true, and further steps are one's own.
      steps_done: those that are behind a model which goes on from a checkpoint. Where friends are in the run, theirs count.
      average_statistics: also those of norms, `running_mean` and `running_var`, which are each peer's own otherwise. All friends
        choose alike.
      name: of a new run.
      state_dir, listen: as for `murmura.join`.
    Raises:
      NodeError: the run is of another model, which is named, or cannot be entered.
    """
    optimizer = innermost(optimizer)
    before = _of_optimizer.get(optimizer)
    if before is not None and before.is_here:
        if swarm_or_invite in (None, "", before.asked):
            return before
        before.leave()
    trained = trained_by(optimizer, model, statistics=average_statistics)
    if isinstance(swarm_or_invite, Swarm):
        swarm = swarm_or_invite.open()
    else:
        swarm = _opened(
            trained.spec, swarm_or_invite or "", strategy, steps, name, listen, state_dir
        )
    try:
        learner = trained.learner_in(_run_of(swarm))
        learner.trained = steps_done
        if strategy is not None and strategy != swarm.run.table:
            raise ConfigError(
                "this strategy is not the run's",
                "leave `strategy` away: the run says how peers average",
            )
        _leave_former(swarm)
        if not swarm_or_invite:  # before anything waits for friends
            sys.stdout.write(f"friends take part with the invite {swarm.invite}\n")
            sys.stdout.flush()
        attached = Attachment(swarm, optimizer, learner, asked=swarm_or_invite)
    except BaseException:
        if not isinstance(swarm_or_invite, Swarm):
            swarm.leave()
        raise
    _of_optimizer[optimizer] = attached
    _of_thread[threading.get_ident(), swarm.run.run_id] = attached
    return attached


class Attachment:
    """An optimizer that takes part in a run; made by `attach`. As a context manager it leaves at the end of the block."""

    def __init__(
        self,
        swarm: Swarm,
        optimizer: torch.optim.Optimizer,
        learner: AttachedLearner,
        *,
        asked: Swarm | str | None,
    ) -> None:
        self.asked = asked
        """What `attach` was given."""
        self.swarm = swarm
        self._learner = learner
        self._thread = ScriptThread(open_model=learner.copy_in, close_model=learner.write_back)
        self._mode: ScriptMode | None = None
        self._steps = swarm.run.training.steps
        self._script = threading.get_ident()
        self._lock = threading.Lock()
        self._last_status: dict[str, Any] = {}
        self._line = ProgressLine()
        self._waits_since_s = 0.0
        self._told = ""
        self._stops = False
        """We have left, or do, whether the run is over or not."""
        self.is_here = True
        """False once it has left, or the network has ended."""
        swarm.take_part(
            self._make_mode, on_end=self._thread.end, while_leaving=self._thread.serve_leaving
        )
        self._hook = optimizer.register_step_post_hook(self._stepped)
        atexit.register(self._go)
        try:
            self._until_batch()
        except BaseException:
            self._go()
            raise

    def __enter__(self) -> Attachment:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.leave(average=error is None)

    @property
    def invite(self) -> str:
        """The line with which friends take part."""
        return self.swarm.invite

    @property
    def finished(self) -> bool:
        """The run had a last step, and it is done: all have the same model."""
        if self._stops:
            return False
        alone = not self.is_here and self._learner.trained >= self._steps
        return self._thread.free.is_set() or alone

    def status(self) -> dict[str, Any]:
        """Return what `murmura status --json` would say; once it has left, what was true then."""
        if self.is_here:
            with suppress(trio.RunFinishedError):  # the network has just ended
                self._last_status = self.swarm.status()
        return self._last_status

    def told_loss(self, loss: float) -> None:
        """Note the loss of the last batch, for the status."""
        self._learner.loss = loss

    def leave(self, *, average: bool = True) -> None:
        """Average a last time with those who are there, tell them, and go on alone. The second time nothing happens.

        Friends who leave within half a minute of each other have the same model then.

        Args:
          average: False leaves at once, with the model as it is.
        """
        try:
            if average and self.is_here and threading.get_ident() == self._script:
                self._average_last()
        finally:  # Ctrl-C ends the wait, too
            self._go()

    close = leave

    def _average_last(self) -> None:
        if self._mode is None or self.finished:
            return
        self._stops = True
        self._learner.is_idle = True
        with suppress(trio.RunFinishedError):
            self.swarm.in_trio(self._mode.stop)
            self._thread.batch_done()
            self._until_batch()

    def _go(self) -> None:
        with self._lock:
            self._hook.remove()
            atexit.unregister(self._go)
            for place in [place for place, here in _of_thread.items() if here is self]:
                del _of_thread[place]
            if self.is_here:
                self.status()
                if self._mode is not None:
                    self._line.ended(self._mode.company)
                self._learner.is_idle = True
                self.is_here = False
                try:
                    self.swarm.leave()
                except NodeError as error:
                    log.warning("the network had ended before: %s", error)

    @property
    def has_company(self) -> bool:
        return self.is_here and self._mode is not None and self._mode.company.friends > 0

    # --- after each step, in the script's thread ---

    def _make_mode(self, context: RunContext) -> Mode:
        self._mode = MODES[context.run.mode](context, self._learner, self._thread)
        return self._mode

    def _stepped(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Called by torch after each step that the optimizer has done."""
        skipped = getattr(optimizer, "found_inf", None)  # a GradScaler's, for fused optimizers
        if skipped is not None and bool(skipped):
            return
        if self.is_here:
            self._thread.batch_done()
            self._until_batch()
            if self._mode is not None:
                self._line.stepped(self._mode.company)
        else:
            self._learner.trained += (
                1  # loops that wait for the last step end without a network, too
            )

    def _until_batch(self) -> None:
        self._waits_since_s = time.monotonic()
        try:
            self._thread.until_batch(self._waits)
        except NetworkEndedError as error:
            # Hours of somebody's training are worth more than its being common.
            self.is_here = False
            log.warning("the network has ended, and training goes on alone: %s", error)

    def _waits(self) -> None:
        """Say once for what the script waits."""
        if time.monotonic() < self._waits_since_s + _SILENT_S or self._mode is None:
            return
        reason = self._mode.progress().waiting_for or "friends"
        if reason != self._told:
            log.warning("training waits for %s", reason)
            self._told = reason


def _opened(
    spec: ScriptModelSpec,
    invite: str,
    strategy: Strategy | None,
    steps: int | None,
    name: str,
    listen: Sequence[str],
    state_dir: str | Path | None,
) -> Swarm:
    """Open the network for a run that others are in, or for a new one."""
    run = None if invite else attached_run(name, spec, strategy, steps=steps)
    former = None if run is None else _of_thread.get((threading.get_ident(), run.run_id))
    if former is not None and former.has_company:  # a cell that is run again goes on with them
        run, invite = None, former.invite
    return join(invite, run=run, listen=listen, state_dir=state_dir).open()


def _run_of(swarm: Swarm) -> RunSpec:
    try:
        return swarm.run
    except NodeError as error:
        raise UnavailableError(
            "nobody answers at the addresses of this invite, so friends were not found",
            "is the program that printed it still running, and its port open? Any friend who trains can print a new one: `attached.invite`",
        ) from error


def _leave_former(swarm: Swarm) -> None:
    former = _of_thread.get((threading.get_ident(), swarm.run.run_id))
    if former is not None and former.swarm is not swarm:
        log.warning("the optimizer that was attached to this run before has left it")
        former.leave()

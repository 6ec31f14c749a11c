"""Connect an existing PyTorch training loop to a run with `murmura.attach`.

Example:
    swarm = murmura.attach(optimizer, invite, model=model)
    for x, y in batches:
        optimizer.zero_grad()
        loss_fn(model(x), y).backward()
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
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any, Final

import torch
import trio

from murmura.node.errors import ConfigError, NodeError, UnavailableError
from murmura.node.script.attachable import innermost, trained_by
from murmura.node.script.data_order import reseed
from murmura.node.script.join import Swarm, join
from murmura.node.script.optimizer import (
    MODES,
    ScriptMode,
    Strategy,
    attached_run,
    check_strategy,
    with_shared_budget,
)
from murmura.node.script.progress import ProgressLine
from murmura.node.script.ranks import check_single_rank, watch_ranks
from murmura.node.script.schedule import SeekableSchedule, is_step_based
from murmura.protocols.ids import RunID
from murmura.protocols.run import RunSpec, ScriptModelSpec
from murmura.protocols.run.security import SecuritySpec
from murmura.swarm.mode import Mode, RunContext
from murmura.swarm.script.attached import AttachedLearner
from murmura.swarm.script.consistency import ConsistencyMonitor
from murmura.swarm.script.thread import WITHOUT_END, NetworkEndedError, ScriptThread
from murmura.swarm.script.unshared import UnsharedState

log = logging.getLogger(__name__)

_SILENT_S: Final = 5.0
"""A longer wait is explained to the user."""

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
    total_steps: int | None = None,
    steps_done: int = 0,
    average_statistics: bool = False,
    name: str = "attached",
    state_dir: str | Path | None = None,
    listen: Sequence[str] = ("/ip4/0.0.0.0/tcp/0",),
    owner_key: str = "",
) -> Attachment:
    """Attach an optimizer to a run until `leave()` is called or the program exits.

    After each optimizer step, the model may be averaged with those of other peers. Parameters are
    updated in place. This call blocks until the initial parameters are available: the script's own,
    or a peer's if the run is in progress. Repeating the call, for example by rerunning a notebook
    cell, returns the existing attachment.

    Frozen weights, buffers and module settings are not averaged. A warning names any that differ
    from another peer's or change during training.

    Args:
      optimizer: Any `torch.optim` optimizer except LBFGS, or a wrapper such as Accelerate's.
      swarm_or_invite: The `Swarm` or invite of the run to join. If `None`, starts a new run and
        prints its invite.
      model: The model being optimized, which may be compiled or wrapped, but not shared with other
        ranks by DDP or FSDP. Parameter names and shapes must match on all peers; dtypes may differ.
      strategy: The averaging strategy. Defaults to the run's strategy, or DiLoCo for a new run.
      steps: Length of a new run, or `None` for no limit. After the last step, all peers have the
        same model, `finished` is true, and further steps are local.
      total_steps: Length of a new run as a budget shared by all peers, instead of `steps`. Every
        peer's steps count toward it, so more peers finish sooner.
      steps_done: Steps already completed, when resuming from a checkpoint. If the run has other
        peers, their step count takes precedence.
      average_statistics: Whether to also average the `running_mean` and `running_var` buffers of
        normalization layers, which otherwise stay local. Must be the same on all peers.
      name: Name of a new run.
      state_dir: Directory that stores the peer's identity. See `murmura.join`.
      listen: Multiaddresses to listen on. See `murmura.join`.
      owner_key: Public key, from `murmura owner`, that may change a new run's allowlist and bans
        with `murmura amend`. It is part of the run ID.

    Returns:
      An `Attachment` for monitoring and leaving the run.

    Raises:
      NodeError: If the run cannot be joined or uses a different model. The message describes the
        mismatch.
    """
    new_strategy = strategy
    if total_steps is not None:
        if steps is not None:
            raise ConfigError("steps and total_steps are mutually exclusive")
        new_strategy, steps = with_shared_budget(strategy, total_steps), total_steps
    optimizer = innermost(optimizer)
    check_single_rank(optimizer)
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
            trained.spec,
            swarm_or_invite or "",
            new_strategy,
            steps,
            name,
            listen,
            state_dir,
            owner_key,
        )
    try:
        learner = trained.learner_in(_run_of(swarm))
        learner.trained = steps_done
        check_strategy(strategy, swarm.run)
        traits = getattr(swarm.run.table, "traits", None)
        if trained.statistics and traits and not traits.averages_statistics:
            raise ConfigError("average_statistics requires the outer method `diloco`")
        monitor = ConsistencyMonitor(UnsharedState(model, optimizer, learner.named_parameters()))
        _leave_former(swarm)
        if not swarm_or_invite:  # before anything waits for peers
            sys.stdout.write(f"other peers can join with the invite {swarm.invite}\n")
            sys.stdout.flush()
        attached = Attachment(swarm, optimizer, learner, monitor, asked=swarm_or_invite)
    except BaseException:
        if not isinstance(swarm_or_invite, Swarm):
            swarm.leave()
        raise
    _of_optimizer[optimizer] = attached
    _of_thread[threading.get_ident(), swarm.run.run_id] = attached
    return attached


class Attachment:
    """A handle to an optimizer's participation in a run, returned by `attach`.

    When used as a context manager, it leaves the run on exit. If the block raises an exception, the
    final averaging round is skipped.
    """

    def __init__(
        self,
        swarm: Swarm,
        optimizer: torch.optim.Optimizer,
        learner: AttachedLearner,
        monitor: ConsistencyMonitor | None = None,
        *,
        asked: Swarm | str | None,
    ) -> None:
        self.asked = asked
        """The `swarm_or_invite` argument passed to `attach`."""
        self.swarm = swarm
        self.seed = swarm.seed
        """A seed for this peer's data order. See `Swarm.seed`."""
        self._learner = learner
        self._monitor = monitor
        self._schedule: tuple[SeekableSchedule, int] | None = None
        """The synchronized scheduler and its length in steps."""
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
        """This peer has left or is leaving, whether or not the run is over."""
        self.is_here = True
        """False after leaving the run or after the node has stopped."""
        swarm.take_part(
            self._make_mode, on_end=self._thread.end, while_leaving=self._thread.serve_leaving
        )
        self._hooks = (
            watch_ranks(optimizer),
            optimizer.register_step_pre_hook(lambda *_: self._seek_schedule()),
            optimizer.register_step_post_hook(self._stepped),
        )
        atexit.register(self.leave, average=False)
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
        """The invite that other peers use to join the run."""
        return self.swarm.invite

    @property
    def finished(self) -> bool:
        """Whether the run has completed its last step, after which all peers have the same model.

        If the node has stopped unexpectedly, this reports whether local training has reached that
        step.
        """
        if self._stops:
            return False
        alone = not self.is_here and self._learner.trained >= self._steps
        return self._thread.free.is_set() or alone

    @property
    def step(self) -> int:
        """The number of steps that the run has completed, including any before this peer joined."""
        step = self._mode.step if self._mode is not None else 0
        return min(self._steps, step if self.is_here else max(step, self._learner.trained))

    @property
    def steps(self) -> int | None:
        """The length of the run, or `None` if it has no limit."""
        return None if self._steps == WITHOUT_END else self._steps

    def shuffle(self, loader: Iterable[Any]) -> None:
        """Give a shuffling `DataLoader` this peer's own order. Call this before iterating over it.

        The peer that started the run keeps its order. Other peers log a warning if the loader has
        no random sampler.
        """
        if self.seed and not reseed(loader, self.seed):
            log.warning(
                "the data loader has no random sampler, so peers with the same dataset may train "
                "on identical batches: shuffle or shard the dataset differently on each peer"
            )

    def sync_scheduler(self, scheduler: Any, *, steps: int | None = None) -> None:
        """Keep a learning-rate scheduler at the run's progress, now and before each optimizer step.

        Args:
          scheduler: A `torch.optim.lr_scheduler` scheduler, or Accelerate's wrapper around one. The
            loop may continue to call its `step()`.
          steps: The scheduler's own length in steps or epochs, which is stretched over the run.
            Defaults to the run's length.

        Raises:
          NodeError: If the scheduler depends on a metric, or `steps` is given for an endless run.
        """
        if not is_step_based(scheduler):
            raise ConfigError(f"{type(scheduler).__name__} is not a step-based scheduler")
        if steps is not None and self.steps is None:
            raise ConfigError("a schedule cannot be stretched over an endless run", "omit `steps`")
        self._schedule = SeekableSchedule(scheduler), steps or self._steps
        self._seek_schedule()

    def _seek_schedule(self) -> None:
        if self._schedule is not None and self.step < self._steps:
            schedule, length = self._schedule
            schedule.seek(self.step * length // self._steps)

    def status(self) -> dict[str, Any]:
        """Return the node's status in the format of `murmura status --json`.

        After leaving the run, returns the last known status.
        """
        if self.is_here:
            with suppress(trio.RunFinishedError):  # the network has just ended
                self._last_status = self.swarm.status()
        return self._last_status

    def told_loss(self, loss: float) -> None:
        """Record the loss of the latest batch for status reports."""
        self._learner.loss = loss

    def leave(self, *, average: bool = True) -> None:
        """Average one last time, notify the other peers and leave the run.

        Peers that leave within 30 seconds of each other, with no further round in between, end with
        the same model. Later optimizer steps are local. Calling this method again has no effect.

        Args:
          average: If `False`, leaves immediately without changing the model.
        """
        try:
            if self.is_here and threading.get_ident() == self._script:
                if self._monitor is not None:
                    self._monitor.check()
                if average:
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
            for hook in self._hooks:
                hook.remove()
            atexit.unregister(self.leave)
            for place in [place for place, here in _of_thread.items() if here is self]:
                del _of_thread[place]
            if self.is_here:
                self.status()
                if self._mode is not None:
                    self._line.ended(self._mode.group_status)
                self._learner.is_idle = True
                self.is_here = False
                try:
                    self.swarm.leave()
                except NodeError as error:
                    log.warning("the node had already stopped: %s", error)

    @property
    def has_company(self) -> bool:
        """Whether this peer is in the run with at least one other peer."""
        return self.is_here and self._mode is not None and self._mode.group_status.peers > 0

    # --- after each step, in the script's thread ---

    def _make_mode(self, context: RunContext) -> Mode:
        self._mode = MODES[context.run.mode](context, self._learner, self._thread, self._monitor)
        return self._mode

    def _stepped(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Called by torch after each step that the optimizer has done."""
        skipped = getattr(optimizer, "found_inf", None)  # a GradScaler's, for fused optimizers
        if skipped is not None and bool(skipped):
            return
        if self.is_here:
            if self._monitor is not None:
                self._monitor.stepped()
            self._thread.batch_done()
            self._until_batch()
            if self._mode is not None:
                self._line.stepped(self._mode.group_status)
        else:
            self._learner.trained += (
                1  # loops that wait for the last step end without a network, too
            )

    def _until_batch(self) -> None:
        self._waits_since_s = time.monotonic()
        try:
            self._thread.until_batch(self._waits)
        except NetworkEndedError as error:
            # Hours of a user's training matter more than keeping the model shared.
            self.is_here = False
            log.warning("the node has stopped, and training continues alone: %s", error)

    def _waits(self) -> None:
        """Report once what the script is waiting for."""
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
    owner_key: str,
) -> Swarm:
    """Open the swarm for an existing or a new run."""
    run = None if invite else attached_run(name, spec, strategy, steps=steps)
    run = run and replace(run, security=SecuritySpec(owner_key=owner_key))
    former = None if run is None else _of_thread.get((threading.get_ident(), run.run_id))
    if former is not None and former.has_company:  # a rerun cell continues with them
        run, invite = None, former.invite
    return join(invite, run=run, listen=listen, state_dir=state_dir).open()


def _run_of(swarm: Swarm) -> RunSpec:
    try:
        return swarm.run
    except NodeError as error:
        raise UnavailableError(
            "no peer responds at the addresses of this invite, so the run was not found",
            "is the program that printed it still running, and its port open? Any member can print a new one: `attached.invite`",
        ) from error


def _leave_former(swarm: Swarm) -> None:
    former = _of_thread.get((threading.get_ident(), swarm.run.run_id))
    if former is not None and former.swarm is not swarm:
        log.warning("the optimizer that was attached to this run before has left it")
        former.leave()

"""The handle that `murmura.attach` returns, on every rank of a script."""

from __future__ import annotations

import atexit
import json
import logging
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict, replace
from types import TracebackType
from typing import Any, Final

import torch

from murmura.node.commands.script.data_order import reseed
from murmura.node.commands.script.join import Swarm
from murmura.node.commands.script.lockstep import Lockstep, RankError
from murmura.node.commands.script.peer import Position, ScriptPeer
from murmura.node.commands.script.ranks import watch_ranks
from murmura.node.commands.script.schedule import SeekableSchedule, is_step_based
from murmura.node.errors import ConfigError
from murmura.swarm.training.script.attached import AttachedLearner
from murmura.swarm.training.script.consistency import ConsistencyMonitor
from murmura.swarm.training.script.thread import WITHOUT_END

log = logging.getLogger(__name__)

_STATUS_EVERY_S: Final = 2.0
"""How often the other ranks receive rank 0's status."""
_WRAP_FIRST: Final = "call attach after wrapping the model, or after `accelerator.prepare`"


class Attachment:
    """A handle to an optimizer's participation in a run, returned by `attach`.

    When used as a context manager, it leaves the run on exit. If the block raises an exception, the
    final averaging round is skipped.

    With several ranks, each has a handle. All report the same progress, as of the latest step.
    """

    def __init__(
        self,
        swarm: Swarm | None,
        optimizer: torch.optim.Optimizer,
        learner: AttachedLearner | None,
        monitor: ConsistencyMonitor | None = None,
        *,
        asked: Swarm | str | None,
        ranks: Lockstep | None = None,
    ) -> None:
        self.asked = asked
        """The `swarm_or_invite` argument passed to `attach`."""
        self.swarm = swarm
        """The node's connection to the run. Of several ranks, only rank 0 has it."""
        self._ranks = ranks = ranks or Lockstep(optimizer)
        self._schedule: tuple[SeekableSchedule, int] | None = None
        """The synchronized scheduler and its length in steps."""
        self._script = threading.get_ident()
        self._lock = threading.Lock()
        self._agreed = Position()
        self._status = "{}"
        self._status_s = -_STATUS_EVERY_S
        """What rank 0 has last sent to the other ranks."""
        facts: Any = swarm and (swarm.seed, swarm.run.training.steps, swarm.invite)
        seed, steps, self._invite = ranks.share(facts)
        self._steps: int = steps
        self.seed: int = seed
        """A seed for this peer's data order, the same on all ranks. See `Swarm.seed`."""
        self._peer = swarm and learner and ScriptPeer(swarm, learner, monitor, ranks.check)
        self._hooks = [
            *([watch_ranks(optimizer, _WRAP_FIRST)] if ranks.count == 1 else []),
            optimizer.register_step_pre_hook(lambda *_: self._seek_schedule()),
            optimizer.register_step_post_hook(self._stepped),
        ]
        atexit.register(self.leave, average=False)
        try:
            self._on_peer("attach", ScriptPeer.until_batch)
        except BaseException:
            self._go()
            raise

    @property
    def _position(self) -> Position:
        """Ranks must end their loops together and use one learning rate, so they share a snapshot."""
        return self._peer.position if self._peer and self._ranks.count == 1 else self._agreed

    @property
    def is_here(self) -> bool:
        """False after leaving the run or after the node has stopped."""
        return self._position.is_here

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
        return self.swarm.invite if self.swarm else str(self._invite)

    @property
    def finished(self) -> bool:
        """Whether the run has completed its last step, after which all peers have the same model.

        If the node has stopped unexpectedly, this reports whether local training has reached that
        step.
        """
        at = self._position
        return not at.stops and (at.is_free or (not at.is_here and at.trained >= self._steps))

    @property
    def step(self) -> int:
        """The number of steps that the run has completed, including any before this peer joined."""
        at = self._position
        return min(self._steps, at.step if at.is_here else max(at.step, at.trained))

    @property
    def steps(self) -> int | None:
        """The length of the run, or `None` if it has no limit."""
        return None if self._steps == WITHOUT_END else self._steps

    def shuffle(self, loader: Iterable[Any]) -> None:
        """Give a shuffling `DataLoader` this peer's own order. Call this before iterating over it.

        The peer that started the run keeps its order. Other peers log a warning if the loader has
        no random sampler. Ranks get different batches, with or without a `DistributedSampler`.
        """
        if not reseed(loader, self.seed, self._ranks.rank, self._ranks.count) and self.seed:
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
        return self._peer.status() if self._peer else dict(json.loads(self._status))

    def told_loss(self, loss: float) -> None:
        """Record the loss of the latest batch for status reports."""
        if self._peer:
            self._peer.learner.loss = loss

    def told_reward(self, reward: float) -> None:
        """Record the mean reward of the latest batch for status reports."""
        if self._peer:
            self._peer.learner.reward = reward

    def leave(self, *, average: bool = True) -> None:
        """Average one last time, notify the other peers and leave the run.

        Peers that leave within 30 seconds of each other, with no further round in between, end with
        the same model. Later optimizer steps are local. Calling this method again has no effect.
        With several ranks, all must call it.

        Args:
          average: If `False`, leaves immediately without changing the model.
        """
        try:
            if self.is_here and threading.get_ident() == self._script:
                if self._peer:
                    self._ranks.tensors.settle()
                    self._peer.check_model()
                if average and not self.finished:
                    if self._peer and self.steps and self.step < self.steps:
                        log.warning(
                            "leaving at step %d of %d, so this is not the run's final model",
                            self.step,
                            self.steps,
                        )
                    self._on_peer("leave", ScriptPeer.average_last)
        except RankError as error:
            log.warning("leaving without a last average: %s", error)
        finally:  # Ctrl-C ends the wait, too
            self._go()

    close = leave

    @property
    def peers(self) -> int:
        """The number of other peers in the run, or 0 after leaving it."""
        return self._position.peers

    @property
    def has_company(self) -> bool:
        """Whether this peer is in the run with at least one other peer."""
        return self.peers > 0

    def _stepped(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Called by torch after each step that the optimizer has done."""
        skipped = getattr(optimizer, "found_inf", None)  # a GradScaler's, for fused optimizers
        if skipped is not None and bool(skipped):
            return
        if self._ranks.count > 1 and not self.is_here:
            self._agreed = replace(self._agreed, trained=self._agreed.trained + 1)
            return
        try:
            self._on_peer("optimizer.step", ScriptPeer.stepped)
        except RankError:
            self._go()
            raise

    def _on_peer(self, call: str, work: Callable[[ScriptPeer], None]) -> None:
        """Do some work on rank 0, and tell the other ranks the outcome. Raises RankError."""
        peer = self._peer
        ranks = self._ranks
        ranks.on_first(call, lambda: work(peer) if peer else None)
        if ranks.count == 1:
            return
        position = peer and peer.position
        status = None
        is_due = time.monotonic() > self._status_s + _STATUS_EVERY_S
        if peer and position and (is_due or position.is_free != self._agreed.is_free):
            status = json.dumps(peer.status())
            self._status_s = time.monotonic()
        plain: Any = ranks.share((position and asdict(position), status))
        self._agreed = Position(**plain[0])
        self._status = plain[1] or self._status

    def _go(self) -> None:
        with self._lock:
            for hook in self._hooks:
                hook.remove()
            atexit.unregister(self.leave)
            self._agreed = replace(self._agreed, is_here=False, peers=0)
            self._ranks.close()
            if self._peer:
                self._peer.leave()

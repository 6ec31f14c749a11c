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

import logging
import sys
import threading
import weakref
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Final

import torch

from murmura.node.commands.script.attachable import innermost, trained_by
from murmura.node.commands.script.attachment import Attachment as Attachment
from murmura.node.commands.script.join import Swarm, join
from murmura.node.commands.script.lockstep import Lockstep
from murmura.node.commands.script.optimizer import (
    Strategy,
    attached_run,
    check_strategy,
    with_shared_budget,
)
from murmura.node.commands.script.ranks import shared_group
from murmura.node.errors import ConfigError, NodeError, UnavailableError
from murmura.node.machine.host.command_line import erase_secrets
from murmura.protocols.ids import RunID
from murmura.protocols.learning.step_sizes import StepSize
from murmura.protocols.network.invite import invite_from_text
from murmura.protocols.run import RunSpec
from murmura.protocols.run.security import SecuritySpec
from murmura.swarm.training.script.attached import AttachedLearner
from murmura.swarm.training.script.consistency import ConsistencyMonitor
from murmura.swarm.training.script.unshared import UnsharedState

log = logging.getLogger(__name__)


_of_optimizer: Final[weakref.WeakKeyDictionary[torch.optim.Optimizer, Attachment]] = (
    weakref.WeakKeyDictionary()
)
_of_thread: Final = weakref.WeakValueDictionary[tuple[int, RunID], Attachment]()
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
    batch_size: int | None = None,
    offload: bool | None = None,
    private: bool | None = None,
) -> Attachment:
    """Attach an optimizer to a run until `leave()` is called or the program exits.

    After each optimizer step, the model may be averaged with those of other peers. Parameters are
    updated in place. This call blocks until the initial parameters are available: the script's own,
    or a peer's if the run is in progress. Repeating the call, for example by rerunning a notebook
    cell, returns the existing attachment.

    Frozen weights, buffers and module settings are not averaged. A warning names any that differ
    from another peer's or change during training.

    The ranks that share a model through DDP or FSDP2 are one peer. All of them make
    this call, after the model has been wrapped or sharded.

    Args:
      optimizer: Any `torch.optim` optimizer except LBFGS, or a wrapper such as Accelerate's.
      swarm_or_invite: The `Swarm` or invite of the run to join. If `None`, starts a new run and
        prints its invite.
      model: The model being optimized, which may be compiled or wrapped.
        Parameter names and shapes must match on all peers; dtypes may differ.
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
      batch_size: Samples per optimizer step on each rank. If all peers state it, DiLoCo weights their
        updates by samples, and otherwise by ranks.
      offload: Whether the host's copies of the trained parameters, 12 bytes each, are kept in files
        in `state_dir` or the temporary directory. By default, if they exceed half of the free memory.
      private: `False` lets anyone who finds a new run join it, and `True` refuses the invite of a
        public run. See `murmura.join`.

    Returns:
      An `Attachment` for monitoring and leaving the run.

    Raises:
      NodeError: If the run cannot be joined or uses a different model. The message describes the
        mismatch.
    """
    erase_secrets()  # only the first rank calls `join`
    new_strategy = strategy
    if total_steps is not None:
        if steps is not None:
            raise ConfigError("steps and total_steps are mutually exclusive")
        new_strategy = with_shared_budget(strategy, total_steps)
        steps = total_steps
    if batch_size is not None and (not isinstance(batch_size, int) or batch_size < 1):
        raise ConfigError(f"batch_size must be a positive integer, not {batch_size!r}")
    optimizer = innermost(optimizer)
    group = shared_group(optimizer)
    before = _of_optimizer.get(optimizer)
    if before is not None and before.is_here:
        if swarm_or_invite in (None, "", before.asked):
            return before
        before.leave()
    ranks = Lockstep(optimizer, model, group)

    def prepare(cleanup: ExitStack) -> tuple[Swarm, AttachedLearner, ConsistencyMonitor]:
        trained = trained_by(optimizer, model, statistics=average_statistics, tensors=ranks.tensors)
        if isinstance(swarm_or_invite, Swarm):
            swarm = swarm_or_invite.open()
        else:
            invite = swarm_or_invite or ""
            run = None if invite else attached_run(name, trained.spec, new_strategy, steps=steps)
            run = run and replace(run, security=SecuritySpec(owner_key=owner_key))
            swarm = _opened(invite, run, listen, state_dir, private=private)
            cleanup.callback(swarm.leave)
        is_offloaded = trained.exceeds_memory() if offload is None else offload
        learner = trained.learner_in(_run_of(swarm), swarm.folder if is_offloaded else None)
        learner.trained = steps_done
        learner.step_size = StepSize(ranks.count, ranks.count * (batch_size or 0))
        check_strategy(strategy, swarm.run)
        traits = getattr(swarm.run.table, "traits", None)
        if trained.statistics and traits and not traits.averages_statistics:
            raise ConfigError("average_statistics requires the outer method `diloco`")
        described = [*learner.named_parameters(), *trained.without_effect]
        unshared = UnsharedState(model, optimizer, described, ranks.tensors)
        return swarm, learner, ConsistencyMonitor(unshared)

    with ExitStack() as cleanup:
        cleanup.callback(ranks.close)
        swarm, learner, monitor = ranks.on_first("attach", lambda: prepare(cleanup)) or [None] * 3
        place = _leave_former(swarm, ranks)
        if swarm and not swarm_or_invite:  # before anything waits for peers
            _print_invite(swarm.invite)
        attached = Attachment(
            swarm, optimizer, learner, monitor, asked=swarm_or_invite, ranks=ranks
        )
        cleanup.pop_all()
    _of_optimizer[optimizer] = _of_thread[place] = attached
    return attached


def _opened(
    invite: str,
    run: RunSpec | None,
    listen: Sequence[str],
    state_dir: str | Path | None,
    *,
    private: bool | None,
) -> Swarm:
    """Open the swarm for an existing or a new run."""
    former = None if run is None else _of_thread.get((threading.get_ident(), run.run_id))
    if former is not None and former.has_company:  # a rerun cell continues with them
        run = None
        invite = former.invite
    return join(invite, run=run, listen=listen, state_dir=state_dir, private=private).open()


def _print_invite(invite: str) -> None:
    audience = "private" if invite_from_text(invite).is_secret else "public"
    sys.stdout.write(f"the run is {audience}; other peers can join with the invite {invite}\n")
    sys.stdout.flush()


def _run_of(swarm: Swarm) -> RunSpec:
    try:
        return swarm.run
    except NodeError as error:
        raise UnavailableError(
            "no peer responds at the addresses of this invite, so the run was not found",
            "is the program that printed it still running, and its port open? Any member can print a new one: `attached.invite`",
        ) from error


def _leave_former(swarm: Swarm | None, ranks: Lockstep) -> tuple[int, RunID]:
    """End this thread's earlier attachment to the run, and return the key of the new one."""
    place = threading.get_ident(), RunID(ranks.share(swarm.run.run_id if swarm else b""))
    former = _of_thread.get(place)
    if ranks.share(former is not None and former.is_here and former.swarm is not swarm) and former:
        log.warning("the optimizer that was attached to this run before has left it")
        former.leave()
    return place

"""Connect a `transformers.Trainer`, or a trainer built on it, to a run.

Example:
    callback = murmura.TrainerCallback(invite)
    Trainer(model, arguments, train_dataset=..., callbacks=[callback]).train()
"""

from __future__ import annotations

import hashlib
import importlib
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, Literal

import torch

from murmura.node.commands.script.attach import Attachment, attach
from murmura.node.commands.script.join import Swarm, join
from murmura.node.commands.script.schedule import SeekableSchedule, is_step_based
from murmura.node.errors import BusyError, NodeError
from murmura.node.machine.host.files import exclusive
from murmura.node.machine.host.paths import default_state_dir
from murmura.swarm.runtime.extras import needs_extra
from murmura.swarm.training.script.thread import WITHOUT_END

if TYPE_CHECKING:
    from murmura.node.commands.script.optimizer import Strategy

with needs_extra("transformers", "murmura.TrainerCallback", NodeError):
    _Base: Any = importlib.import_module("transformers").TrainerCallback

_LOOK_S: Final = 0.5
_NODE_OPTIONS: Final = ("listen", "state_dir", "private")


class TrainerCallback(_Base):  # type: ignore[misc]
    """Attaches a Trainer's optimizer to a run until `train()` returns or raises.

    A new run has as many steps as the Trainer that starts it. A joining Trainer that is constructed
    with this callback takes the run's length as its `max_steps`. When the run ends, all Trainers
    stop with the same model, which `save_model` can then write.

    Each peer shuffles its dataset differently, and its learning-rate schedule follows the run's
    progress. Under `torchrun` or `accelerate launch`, the job's ranks are one peer.

    Args:
      swarm_or_invite: The `Swarm` or invite of the run to join. If `None`, starts a new run and
        prints its invite.
      strategy: The averaging strategy. See `murmura.attach`.
      total_steps: Makes a new run a budget of this many steps shared by all peers, so that more
        peers finish sooner. `"auto"` uses the number of steps that this Trainer would take alone.
      shuffle: False keeps the Trainer's own data order.
      sync_scheduler: False leaves the learning-rate schedule at this Trainer's own step.
      **options: Additional keyword arguments for `murmura.attach`.
    """

    def __init__(
        self,
        swarm_or_invite: Swarm | str | None = None,
        *,
        strategy: Strategy | None = None,
        total_steps: int | Literal["auto"] | None = None,
        shuffle: bool = True,
        sync_scheduler: bool = True,
        **options: Any,
    ) -> None:
        self._asked = swarm_or_invite
        self._strategy = strategy
        self._total_steps = total_steps
        self._shuffle = shuffle
        self._sync_scheduler = sync_scheduler
        self._options = options
        self.attached: Attachment | None = None
        """The `Attachment`, available during and after training."""

    def on_init_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Once `train()` has been called, a Trainer can no longer be made to train longer."""
        if not self._asked:
            return
        steps = [self._run_steps(args) if args.process_index == 0 else None]
        if args.world_size > 1:
            torch.distributed.broadcast_object_list(steps)
        if steps[0] not in (None, WITHOUT_END):
            args.max_steps = steps[0]

    def _run_steps(self, args: Any) -> int | None:
        """Ask the run's members. If none responds, `attach` tries again and reports that."""
        with suppress(NodeError):
            if isinstance(self._asked, Swarm):
                return self._asked.open().run.training.steps
            options = {key: self._options[key] for key in _NODE_OPTIONS if key in self._options}
            options.setdefault("state_dir", _identity_of(args.output_dir))
            with join(self._asked or "", **options) as swarm:
                return swarm.run.training.steps
        return None

    def on_train_begin(
        self,
        args: Any,
        state: Any,
        control: Any,
        *,
        model: Any,
        optimizer: Any,
        lr_scheduler: Any = None,
        train_dataloader: Any = None,
        **_: Any,
    ) -> None:
        if self.attached is not None:
            self.attached.leave()
        batch_size = args.train_batch_size * args.gradient_accumulation_steps
        options = self._length(state, lr_scheduler) | {"batch_size": batch_size} | self._options
        if not isinstance(self._asked, Swarm) and args.process_index == 0:
            options.setdefault("state_dir", _identity_of(args.output_dir))
        self.attached = attach(
            optimizer, self._asked, model=model, strategy=self._strategy, **options
        )
        frame = _train_of(sys._getframe())
        if frame is not None:
            _leave_after(self.attached, frame)
        if self._shuffle:
            self.attached.shuffle(train_dataloader)
        if self._sync_scheduler and self.attached.steps is not None and is_step_based(lr_scheduler):
            self.attached.sync_scheduler(lr_scheduler, steps=state.max_steps)

    def _length(self, state: Any, scheduler: Any) -> dict[str, Any]:
        """Return the arguments of `attach` for the run's length and the steps already completed."""
        if self._total_steps is None:
            return {"steps": state.max_steps, "steps_done": state.global_step}
        total = state.max_steps if self._total_steps == "auto" else self._total_steps
        # `global_step` counts only this peer's steps; a restored scheduler has the run's progress.
        done = state.global_step
        if done and is_step_based(scheduler):
            done = SeekableSchedule(scheduler).position * total // state.max_steps
        return {"total_steps": total, "steps_done": done}

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
        if self.attached is None or not logs:
            return
        if "reward" in logs:  # the loss of a policy gradient is near 0, whatever the progress
            self.attached.told_reward(float(logs["reward"]))
        elif "loss" in logs:
            self.attached.told_loss(float(logs["loss"]))

    def on_pre_optimizer_step(
        self, args: Any, state: Any, control: Any, *, optimizer: Any, **_: Any
    ) -> None:
        """A Trainer takes a step before it can be stopped, which must not change the final model."""
        if self.attached is not None and self.attached.finished:
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    parameter.grad = None

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.attached is not None and self.attached.finished:
            control.should_training_stop = True

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.attached is not None:  # the user chose to restore the best checkpoint
            self.attached.leave(average=not args.load_best_model_at_end)


def _identity_of(output_dir: str) -> Path | None:
    """Return a stable identity directory for a Trainer's output directory, or None if it is in use.

    It is outside the output directory, which users upload.
    """
    place = hashlib.sha256(os.fsencode(Path(output_dir).absolute())).hexdigest()[:12]
    folder = default_state_dir(os.environ) / "trainers" / place
    lock = folder / "lock"
    try:
        with exclusive(lock) if lock.exists() else nullcontext():
            return folder
    except BusyError:
        return None


def _leave_after(attached: Attachment, frame: FrameType) -> None:
    """Leave when this call ends. Callbacks never see exceptions, and a notebook outlives them."""
    training = threading.get_ident()

    def watch() -> None:
        while attached.is_here and frame in _calls(sys._current_frames().get(training)):
            time.sleep(_LOOK_S)
        attached.leave()

    threading.Thread(target=watch, name="murmura-trainer", daemon=True).start()


def _train_of(frame: FrameType) -> FrameType | None:
    """Return the outermost Trainer call on the current stack."""
    found = [
        call for call in _calls(frame) if call.f_globals.get("__name__") == "transformers.trainer"
    ]
    return found[-1] if found else None


def _calls(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back

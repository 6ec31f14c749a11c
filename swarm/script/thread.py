"""A model that a user's script trains. All access to it runs on the script's thread.

    script's thread                          trio thread
    optimizer.step()                         a mode's peer, as in the daemon
      torch's step  ------ "trained" ----->    core: copy, average or train?
      copies, averages  <----- jobs -------
    back to the script when the core wants the next batch

Outside `step`, only the script reads or writes the model.
"""

from __future__ import annotations

import hashlib
import queue
import signal
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final

import msgpack
import outcome
import torch
import trio
from torch import Tensor

from murmura.protocols.run import ScriptModelSpec
from murmura.swarm.hosting.flat import Piece
from murmura.swarm.hosting.torch_state import fresh_state
from murmura.swarm.learner.learner import TrainedBatch
from murmura.swarm.learner.task import Batch, Evaluation

WITHOUT_END: Final = (1 << 62) - 1
"""The length of a run without a fixed end."""
_POLL_S: Final = 0.5
"""How often a waiting script checks whether its node has stopped."""


_LEAVING_POLL_S: Final = 0.05


class NetworkEndedError(Exception):
    """The script's node has stopped. The message gives the reason."""


def named_parameters(optimizer: torch.optim.Optimizer) -> list[tuple[str, Tensor]]:
    """Return an optimizer's parameters with their names, or with indices if it has no names."""
    found: list[tuple[str, Tensor]] = []
    for group in optimizer.param_groups:
        names = group.get("param_names") or [None] * len(group["params"])
        for name, parameter in zip(names, group["params"], strict=True):
            found.append((name or f"parameter.{len(found)}", parameter))
    return found


def model_spec(optimizer: torch.optim.Optimizer) -> ScriptModelSpec:
    """Describe a script's model so that only scripts with the same one take part. Raises ValueError."""
    named = named_parameters(optimizer)
    dtypes = {parameter.dtype for _, parameter in named}
    if len(dtypes) != 1 or not dtypes <= {torch.float32, torch.float64}:
        raise ValueError(
            f"all parameters must be float32, or all float64; these are {', '.join(sorted(map(str, dtypes)))}"
        )
    told = [[name, list(p.shape), str(p.dtype)] for name, p in named]
    digest = hashlib.sha256(bytes(msgpack.packb(["murmura script model", told])))
    return ScriptModelSpec(
        kind="script",
        sha256=digest.hexdigest(),
        parameters=sum(parameter.numel() for _, parameter in named),
    )


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """The peers with which a script trains."""

    peers: int = 0
    """The number of other members."""
    steps_to_average: int | None = None
    """Local steps until the next round; None if none is scheduled."""
    shared_with: int = 0
    """The number of other peers in our last average."""
    own_steps: int = 0
    """Our local steps since that average."""


@dataclass(slots=True)
class _Job:
    fn: Callable[[], Any]
    done: Callable[[outcome.Outcome[Any]], None]
    trains: bool


class ScriptThread:
    """Runs jobs on the script's thread, in place of the daemon's compute thread.

    Args:
      open_model: called before the first job between two steps.
      close_model: called after the last one, before the script continues.
    """

    def __init__(
        self,
        *,
        open_model: Callable[[], None] = lambda: None,
        close_model: Callable[[], None] = lambda: None,
    ) -> None:
        self._open_model = open_model
        self._close_model = close_model
        self._is_open = False
        self._jobs: queue.SimpleQueue[_Job] = queue.SimpleQueue()
        self._waiting: _Job | None = None
        """The job that waits for the batch that the script is computing."""
        self._ended = ""
        self.free = threading.Event()
        """Set when training is over, so that the script no longer waits for jobs."""
        self.leaving = threading.Event()
        """Set once the core is draining. A pending batch may then be completed without training."""

    # --- trio's thread ---

    async def run_own(self, fn: Callable[..., Any], *args: Any) -> Any:
        """Call `fn` on the script's thread during its next `step`, and return the result."""
        return await self._submit(lambda: fn(*args), trains=False)

    async def run_batch(self, fn: Callable[[], Any]) -> Any:
        """Call `fn` once the script has trained its next batch, and return the result."""
        return await self._submit(fn, trains=True)

    async def _submit(self, fn: Callable[[], Any], *, trains: bool) -> Any:
        token = trio.lowlevel.current_trio_token()
        arrived = trio.Event()
        results: list[outcome.Outcome[Any]] = []

        def done(result: outcome.Outcome[Any]) -> None:
            results.append(result)
            with suppress(trio.RunFinishedError):  # the node has stopped meanwhile
                token.run_sync_soon(arrived.set)

        self._jobs.put(_Job(fn, done, trains))
        await arrived.wait()
        return results[0].unwrap()

    def end(self, reason: str) -> None:
        """Make a waiting script raise NetworkEndedError."""
        self._ended = reason

    # --- the script's thread ---

    def until_batch(self, waits: Callable[[], None] = lambda: None) -> None:
        """Run jobs until the core wants the next batch or training ends. Raises NetworkEndedError.

        Args:
          waits: called periodically while there is no job.
        """
        try:
            while self._waiting is None:
                if self._do_next(0.0 if self.free.is_set() else _POLL_S):
                    continue
                if self._ended:
                    raise NetworkEndedError(self._ended)
                if self.free.is_set():
                    return
                waits()
        finally:
            self._close()

    def batch_done(self) -> None:
        """Tell the core that the script has trained a batch."""
        job, self._waiting = self._waiting, None
        if job is not None:
            with _undisturbed():
                job.done(outcome.capture(job.fn))

    def serve_leaving(self) -> None:
        """Run one pending job while the node drains, waiting briefly for it."""
        if self.leaving.is_set():
            self.batch_done()
        try:
            self._do_next(_LEAVING_POLL_S)
        finally:
            self._close()

    def _do_next(self, wait_s: float) -> bool:
        """Run one job. Return False if there is none."""
        try:
            job = self._jobs.get(timeout=wait_s) if wait_s else self._jobs.get_nowait()
        except queue.Empty:
            return False
        if job.trains:
            self._waiting = job
            return True
        with _undisturbed():
            if not self._is_open:
                self._open_model()
                self._is_open = True
            job.done(outcome.capture(job.fn))
        return True

    def _close(self) -> None:
        if self._is_open:
            with _undisturbed():
                self._close_model()
                self._is_open = False


@contextmanager
def _undisturbed() -> Iterator[None]:
    """Defer Ctrl-C until the block ends, because an interrupted job would corrupt the model."""
    if threading.current_thread() is not threading.main_thread():
        yield  # only the main thread receives Ctrl-C
        return
    pressed: list[int] = []
    before = signal.signal(signal.SIGINT, lambda number, frame: pressed.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before if before is not None else signal.SIG_DFL)
        if pressed:
            signal.raise_signal(signal.SIGINT)


class Flat:
    """The layout of a script's parameters in a flat vector."""

    def __init__(self, named: Sequence[tuple[str, Tensor]]) -> None:
        pieces, start = [], 0
        for name, parameter in named:
            end = start + parameter.numel()
            pieces.append(Piece(name, tuple(parameter.shape), start, end))
            start = end
        self.pieces = tuple(pieces)
        self.elements = start

    def views(self, vector: Tensor) -> dict[str, Tensor]:
        return {p.name: vector[p.start : p.end].view(p.shape) for p in self.pieces}

    def flatten(self, tensors: Any, out: Tensor) -> Tensor:
        return torch.cat([tensor.reshape(-1) for tensor in tensors], out=out)


class VectorLearner:
    """The `Learner` interface for a script's optimizer and a flat vector of its parameters.

    Args:
      named: the trained tensors, in the order of the vector.
      flat: (n,). The subclass must keep it equal to the model whenever a mode reads it.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named: Sequence[tuple[str, Tensor]],
        flat: Tensor,
    ) -> None:
        self._optimizer = optimizer
        self._named = list(named)
        self.layout = Flat(named)
        self.flat = flat
        self.hosted = self
        self.trained = 0
        self.loss = float("nan")
        self.statistics: Collection[str] = ()
        """The names of the tensors that are running statistics rather than parameters."""
        self.is_idle = False
        """The script has left, so a pending batch was never trained."""

    def named_parameters(self) -> list[tuple[str, Tensor]]:
        """Return the parameters in the order of the vector, with their names."""
        return self._named

    def train_batch(self) -> TrainedBatch:
        """Record a step that the script has taken."""
        if not self.is_idle:
            self.trained += 1
        return self._outcome()

    def train_samples(
        self, positions: Sequence[int], *, progress: float, scale: float
    ) -> TrainedBatch:
        """Record one step of a shared budget. The script chooses its own data and learning rate."""
        return self._outcome()

    def _outcome(self) -> TrainedBatch:
        if self.is_idle:
            return TrainedBatch(float("nan"), finite=False)
        return TrainedBatch(self.loss, finite=self._is_finite())

    def _is_finite(self) -> bool:
        raise NotImplementedError

    def batches(self, index: int) -> Batch:
        """Return an empty batch, because only the script has its data."""
        return Batch(torch.empty(0), torch.empty(0))

    def loss_on(self, vector: Tensor, batch: Batch) -> float:
        """Return 0, because only the script can compute a loss. All models then compare equal."""
        return 0.0

    def evaluate(self, *, writes: bool = False) -> Evaluation:
        return Evaluation(float("nan"), None)

    def evaluate_on(self, vector: Tensor, *, writes: bool = False) -> Evaluation:
        return self.evaluate()

    @torch.no_grad()
    def replace_parameters(self, vector: Tensor | None) -> None:
        """Continue from these parameters with a new optimizer state."""
        if vector is not None:
            self.flat.copy_(vector)
        self._optimizer.state = fresh_state(self._optimizer)

    def state(self) -> tuple[int, Mapping[str, Tensor]]:
        return self.trained, self.layout.views(self.flat.detach())

    def snapshot(self) -> tuple[int, Mapping[str, Tensor]]:
        return self.trained, self.layout.views(self.flat.detach().clone().cpu())

    def load(self, tensors: Mapping[str, Tensor], *, trained: int) -> None:
        with torch.no_grad():
            for name, view in self.layout.views(self.flat).items():
                view.copy_(tensors[name])
        self.trained = trained

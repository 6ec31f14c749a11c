"""Serves the `expert` service for this node's experts, on one compute thread.

- Queued requests for one expert are batched across peers, oldest first (`swarm.runtime.hosting.compute`).
- Forward is stateless. Backward recomputes it from the inputs in the request, and the optimizer steps
  after each backward batch. Gradient staleness (steps since the forward) is measured and bounded.
- Peers cannot corrupt each other's results: a non-finite batch is recomputed request by request.
- Requests and responses are on the CPU. A batch too large for the device is split, but is one step.
- A request naming a newer generation makes the host check whether it has been replaced
  (`protocols.moe.placement`).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, TypeAlias

import outcome
import torch
from torch import Tensor, nn

from murmura.moe.calls.rpcs import EXPERT
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import Limits, TensorSpec
from murmura.protocols.moe.admission import judge_call, judge_gradient
from murmura.protocols.moe.messages import (
    Average,
    Backward,
    Forward,
    Message,
    Output,
    Stepped,
    uid_untrusted,
)
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.run import OptimizerSpec
from murmura.swarm.runtime.calls import Answer, Incoming, Refusal, WireTensor
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.device import release_cache
from murmura.swarm.runtime.hosting.errors import BusyError, ClosedError, NonFiniteError
from murmura.swarm.runtime.hosting.finite import norm, require_finite
from murmura.swarm.runtime.hosting.memory import Shortage, is_device_full
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.hosting.optimizers import MakeOptimizer
from murmura.swarm.runtime.tensors.wire import from_wire, spec_of, to_wire

log = logging.getLogger(__name__)

ROWS_MAX: Final = 1 << 16
"""Maximum rows per request."""
BODY_BYTES_MAX: Final = 256 * 1024 * 1024
_HEADER_BYTES: Final = 4096
_BUSY_S: Final = 0.2
_SMOOTHED: Final = 0.05


@dataclass(slots=True)
class ExpertStats:
    """Statistics of one local expert. Written on the compute thread, readable from any thread."""

    backward_rows: int = 0
    steps: int = 0
    joined: int = 0
    """Number of backward requests. Exceeds `steps` when requests are batched."""
    stale_refused: int = 0
    staleness: float = 0.0
    """Steps between a forward pass and its gradient: moving average."""
    staleness_max: int = 0
    failed: int = 0
    seconds: float = 0.0
    """Compute thread time spent on this expert."""
    since_s: float = 0.0
    """When this node began to host it, by time.monotonic()."""


@dataclass(slots=True)
class Expert:
    """One hosted expert. `row` is the shape of one input row."""

    uid: ExpertUID
    epoch: int
    hosted: HostedModule
    row: tuple[int, ...]
    out_row: tuple[int, ...]
    dtype: str
    frozen: bool = False
    """Whether it is being handed off, and so serves no calls."""
    replica: bool = False
    """Whether this is a replica of another node's expert."""
    stats: ExpertStats = field(default_factory=ExpertStats)
    rows_max: int | None = None
    """Rows computed together, once the device has run out of memory."""
    sequences: float = 0.0
    """Those whose gradients it has accumulated, if it steps once per batch of the run."""
    shortage: Shortage = field(default_factory=Shortage)


@dataclass(frozen=True, slots=True)
class _Item:
    """One request queued for the compute thread."""

    x: Tensor
    grad_y: Tensor | None = None


_Results: TypeAlias = Sequence[outcome.Outcome[tuple[Tensor, int]]]


class ExpertServer:
    """Hosts experts.

    Args:
      rate: Maps an expert's 0-based step to its learning rate.
      clip_norm: Maximum gradient norm of an expert. 0 disables clipping.
      newer: Called when a caller knows a newer generation than ours.
    """

    def __init__(
        self,
        compute: ComputeThread,
        *,
        rate: Callable[[int], float],
        clip_norm: float = 0.0,
        staleness_max: int = 1 << 20,
        newer: Callable[[ExpertUID, int], None] = lambda uid, generation: None,
    ) -> None:
        self._compute = compute
        self._rate = rate
        self._clip_norm = clip_norm
        self._staleness_max = staleness_max
        self._newer = newer
        self.experts: dict[ExpertUID, Expert] = {}
        """Both hosted experts and replicas."""
        self.is_final = False
        """The experts still answer, but no gradient changes them."""
        self.is_suspended: Callable[[], bool] = lambda: False
        """Whether to refuse all calls, so that a faulty host does not train on alone."""
        self.averaging: Callable[[Incoming, Average], Awaitable[Answer]] | None = None
        """Handles averaging calls from replicas of our experts."""
        self._limits = Limits(
            header_bytes_max=_HEADER_BYTES, body_bytes_max=BODY_BYTES_MAX, tensors_max=2
        )

    def wire(self) -> Mapping[str, Endpoint]:
        """Return the service `expert`."""
        return EXPERT.serve(self.answer, limits_for=lambda peer: self._limits)

    def add(
        self,
        uid: ExpertUID,
        module: nn.Module,
        optimizer: OptimizerSpec | MakeOptimizer,
        *,
        row: Sequence[int],
        generation: int = 1,
        device: str = "cpu",
        state: Mapping[str, Tensor] | None = None,
    ) -> Expert:
        """Take over and host a module that maps (rows, *row) to (rows, ...).

        Call it on the compute thread or before that starts. `state` is a snapshot to resume from.
        """
        expert = build_expert(uid, module, optimizer, row=row, generation=generation, device=device)
        if state is not None:
            expert.hosted.load(state)
        self.put(expert)
        return expert

    def put(self, expert: Expert) -> None:
        """Start serving an expert."""
        self.experts[expert.uid] = expert

    def remove(self, uid: ExpertUID) -> None:
        """Stop serving an expert. Computations in flight still complete."""
        self.experts.pop(uid, None)

    # --- answering ---

    @EXPERT.handler
    async def answer(self, incoming: Incoming, message: Message) -> Answer:
        """Handle a call to the `expert` service. Raises Refusal, RemoteProtocolError."""
        tensors = incoming.tensors
        match message:
            case Forward():
                expert = self._expert(uid_untrusted(message.uid), message.epoch)
                if len(tensors) != 1:
                    raise RemoteProtocolError("a forward call must have one tensor")
                x = _rows_untrusted(tensors[0], expert.row, expert.dtype)
                y, output = await self.forward(expert, x)
                return EXPERT.answer(output, [to_wire(y)])
            case Backward():
                expert = self._expert(uid_untrusted(message.uid), message.epoch)
                if len(tensors) != 2:
                    raise RemoteProtocolError("a backward call must have two tensors")
                x = _rows_untrusted(tensors[0], expert.row, expert.dtype)
                grad_y = _rows_untrusted(tensors[1], expert.out_row, expert.dtype)
                if len(x) != len(grad_y):
                    raise RemoteProtocolError("x and grad_y must have the same number of rows")
                grad_x, stepped = await self.backward(
                    expert, x, grad_y, generation=message.epoch, version=message.version
                )
                return EXPERT.answer(stepped, [to_wire(grad_x)])
            case Average() if self.averaging is not None:
                return await self.averaging(incoming, message)
            case _:
                raise RemoteProtocolError(f"{type(message).__name__} is not a request")

    async def forward(self, expert: Expert, x: Tensor) -> tuple[Tensor, Output]:
        """Apply an expert to rows (R, *row), also for local callers. Raises Refusal, RemoteProtocolError."""
        key = (id(expert), "forward")
        y, version = await self._run(lambda items: _timed(expert, _forward, items), _Item(x), key)
        return y, Output(expert.epoch, version)

    async def backward(
        self, expert: Expert, x: Tensor, grad_y: Tensor, *, generation: int, version: int
    ) -> tuple[Tensor, Stepped]:
        """Return the gradient for x, and let the expert step. Raises Refusal, RemoteProtocolError.

        Args:
          generation, version: of the Output that grad_y is for.
        """
        if not self.admits_gradient(expert, generation, version):
            raise Refusal("overtaken", "the gradient is too stale")
        key = (id(expert), "backward")
        grad_x, now = await self._run(
            lambda items: _timed(expert, self._backward, items), _Item(x, grad_y), key
        )
        return grad_x, Stepped(expert.epoch, now)

    @property
    def hosted(self) -> Sequence[Expert]:
        """The hosted experts, excluding replicas."""
        return [expert for expert in self.experts.values() if not expert.replica]

    def find(self, uid: ExpertUID, generation: int) -> Expert:
        """Return an expert for a caller on this node. Raises Refusal."""
        return self._expert(uid, generation)

    def _expert(self, uid: ExpertUID, generation: int) -> Expert:
        expert = self.experts.get(uid)
        verdict = judge_call(
            expert.epoch if expert is not None else None,
            generation,
            frozen=expert is not None and (expert.frozen or self.is_suspended()),
        )
        if verdict == "adopted":
            self._newer(uid, generation)
            raise Refusal("not-here", "this expert has been adopted by another node")
        if verdict == "draining":
            raise Refusal("draining", "this expert is being handed over", _BUSY_S)
        if expert is None:
            raise Refusal("not-here", "this node does not host that expert")
        return expert

    def admits_gradient(self, expert: Expert, generation: int, version: int) -> bool:
        """Record a gradient's staleness, and return whether the expert may train on it."""
        stats = expert.stats
        verdict = judge_gradient(
            expert.epoch,
            expert.hosted.version,
            asked_generation=generation,
            asked_version=version,
            staleness_max=self._staleness_max,
        )
        if verdict != "taken":
            stats.stale_refused += 1
            return False
        staleness = expert.hosted.version - version
        stats.staleness += _SMOOTHED * (staleness - stats.staleness)
        stats.staleness_max = max(stats.staleness_max, staleness)
        return True

    async def _run(
        self,
        work: Callable[[Sequence[_Item]], _Results],
        item: _Item,
        key: object,
    ) -> tuple[Tensor, int]:
        with as_refusals():
            return await self._compute.run_joined(work, item, key=key, size=max(1, len(item.x)))

    # --- on the compute thread ---

    def _backward(self, expert: Expert, items: Sequence[_Item]) -> _Results:
        try:
            grads = self._step(expert, items)
        except NonFiniteError as error:
            expert.hosted.reset_gradient()
            if len(items) > 1:
                return [result for item in items for result in self._backward(expert, [item])]
            expert.stats.failed += 1
            return [outcome.Error(_whose_fault(items[0], error))]
        version = expert.hosted.version
        return [outcome.Value((grad, version)) for grad in grads]

    def _step(self, expert: Expert, items: Sequence[_Item]) -> Sequence[Tensor]:
        hosted = expert.hosted
        stats = expert.stats
        x = _joined([item.x for item in items])
        grad_y = _joined([item.grad_y for item in items if item.grad_y is not None])
        count = len(items) if hosted.weights and not self.is_final else 0

        def differentiate(rows: Tensor, gradients: Tensor) -> Tensor:
            rows = rows.detach().requires_grad_()
            return hosted.differentiate(hosted.module(rows), gradients, [rows], count=count)[0]

        grad_x = _within_memory(expert, differentiate, x, grad_y)
        if count:
            gradient = hosted.gradient()
            if count > 1:
                gradient.div_(count)
            if self._clip_norm:
                length = norm(gradient)
                if length > self._clip_norm:
                    gradient.mul_(self._clip_norm / length)
            hosted.apply(gradient, rate=self._rate(hosted.version))
        stats.steps += 1
        stats.joined += len(items)
        stats.backward_rows += len(x)
        return torch.split(grad_x, [len(item.x) for item in items])


@contextmanager
def as_refusals() -> Iterator[None]:
    """Turn the failures of a task on the compute thread into refusals of the call."""
    try:
        yield
    except BusyError as error:
        raise Refusal("busy", str(error), _BUSY_S) from error
    except ClosedError as error:
        raise Refusal("busy", str(error), 1.0) from error
    except NonFiniteError as error:
        raise Refusal("diverged", str(error)) from error


def build_expert(
    uid: ExpertUID,
    module: nn.Module,
    optimizer: OptimizerSpec | MakeOptimizer,
    *,
    row: Sequence[int],
    generation: int,
    device: str = "cpu",
) -> Expert:
    """Take over a module and probe its output on one row. On the compute thread."""
    hosted = HostedModule(module, optimizer, device=device)
    with torch.no_grad():
        y = hosted.module(torch.zeros(1, *row, dtype=hosted.flat.dtype, device=hosted.device))
    dtype = str(hosted.flat.dtype).removeprefix("torch.")
    expert = Expert(uid, generation, hosted, tuple(row), tuple(y.shape[1:]), dtype)
    expert.stats.since_s = time.monotonic()
    return expert


def _timed(
    expert: Expert, work: Callable[[Expert, Sequence[_Item]], _Results], items: Sequence[_Item]
) -> _Results:
    began_s = time.monotonic()
    try:
        return work(expert, items)
    finally:
        expert.stats.seconds += time.monotonic() - began_s


@torch.no_grad()
def _forward(expert: Expert, items: Sequence[_Item]) -> _Results:
    hosted = expert.hosted
    y = _within_memory(expert, hosted.module, _joined([item.x for item in items]))
    try:
        require_finite(y)
    except NonFiniteError as error:
        if len(items) > 1:
            return [result for item in items for result in _forward(expert, [item])]
        expert.stats.failed += 1
        return [outcome.Error(_whose_fault(items[0], error))]
    return [
        outcome.Value((part, hosted.version))
        for part in torch.split(y, [len(item.x) for item in items])
    ]


def _within_memory(expert: Expert, compute: Callable[..., Tensor], *inputs: Tensor) -> Tensor:
    """Compute rows on the expert's device, in parts that fit. Raises BusyError if a single row does not."""
    hosted = expert.hosted
    total = len(inputs[0])
    if expert.shortage.may_be_over():
        expert.rows_max = None
    rows = min(total, expert.rows_max or total)
    while True:
        parts = zip(*(torch.split(tensor, rows) for tensor in inputs), strict=True)
        try:
            results = [compute(*(each.to(hosted.device) for each in part)).cpu() for part in parts]
        except Exception as error:
            hosted.reset_gradient()  # of the earlier parts
            if not is_device_full(error):
                raise
            log.warning(
                "out of memory: expert=%s rows=%d device=%s", expert.uid, rows, hosted.device
            )
        else:
            if rows < total:
                expert.rows_max = rows
            return _joined(results)
        expert.shortage.occurred()
        release_cache(hosted.device)
        if not (rows := rows // 2):
            raise BusyError("the device is out of memory")


def _whose_fault(item: _Item, error: NonFiniteError) -> Exception:
    """Blame the sender for non-finite inputs, but no one for finite inputs that overflow."""
    sent = [item.x] if item.grad_y is None else [item.x, item.grad_y]
    if all(bool(torch.isfinite(tensor).all()) for tensor in sent):
        return error
    return RemoteProtocolError("the rows have non-finite values")


def _joined(tensors: Sequence[Tensor]) -> Tensor:
    return tensors[0] if len(tensors) == 1 else torch.cat(list(tensors))


def _rows_untrusted(wire: WireTensor, row: tuple[int, ...], dtype: str) -> Tensor:
    """Check dtype and shape, and wrap. Finiteness is checked on compute. Raises RemoteProtocolError."""
    shape = wire.spec.shape
    rows = shape[0] if shape else 0
    if not 0 < rows <= ROWS_MAX or wire.spec != TensorSpec(dtype, (rows, *row)):
        raise RemoteProtocolError(
            f"rows must be {dtype} of shape [1 to {ROWS_MAX}, {', '.join(map(str, row))}]"
        )
    if wire.data.nbytes != wire.spec.byte_count:
        raise RemoteProtocolError("a tensor's size does not match its shape")
    return from_wire(wire)


def answer_rows_untrusted(
    wires: Sequence[WireTensor], like: Tensor, row: tuple[int, ...]
) -> Tensor:
    """Check that a response is one tensor with the right rows and dtype. The caller checks the values.

    Raises RemoteProtocolError only.
    """
    dtype = spec_of(like).dtype
    if len(wires) != 1 or wires[0].spec != TensorSpec(dtype, (len(like), *row)):
        raise RemoteProtocolError(
            "an expert's response must be one tensor with as many rows as the request"
        )
    return from_wire(wires[0])

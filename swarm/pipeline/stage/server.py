"""The async interface of a hosted stage. Calls wait in the compute thread's queue, and compatible ones are batched.

Each call names its step. That is checked when the work starts, because an optimizer step may be queued before it.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Final, TypeVar

import outcome
import torch
from torch import Tensor

from murmura.protocols.pipeline.settings import pipeline_of
from murmura.swarm.pipeline.stage.model import HostedStage, LossResult
from murmura.swarm.pipeline.stage.throughput import Pass, PassTimes
from murmura.swarm.pipeline.transfer.boundary import Outgoing, coding_error
from murmura.swarm.pipeline.transfer.shapes import microbatches_of
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.device import release_cache
from murmura.swarm.runtime.hosting.errors import (
    ClosedError,
    NonFiniteError,
    StepAheadError,
    StepPassedError,
)
from murmura.swarm.runtime.hosting.memory import is_device_full

Whole = TypeVar("Whole")
Result = TypeVar("Result")

_QUICK_S: Final = 0.1
"""A longer pass fills the device alone. Batching it would only keep the link and the next stage waiting."""


@dataclass(frozen=True, slots=True)
class ServedLoss:
    """One call's part of a `LossResult`, on the host."""

    losses: tuple[float, ...]
    grad_x: Outgoing | None


@dataclass(frozen=True, slots=True)
class _Call:
    tensors: tuple[Tensor, ...]
    """x, then grad_y or targets where the kind of call has them; (B, ...) each."""
    step: int | None
    microbatches: int


class StageServer:
    """One hosted stage on one compute thread.

    Every method can raise BusyError and ClosedError. Calls can also raise StepPassedError, StepAheadError and NonFiniteError.
    After any of these, nothing was counted. The caller must validate inputs (`shapes`, `tensor_untrusted`).

    Args:
      off_device: Moves each result to the host, on the compute thread.
    """

    def __init__(
        self,
        stage: HostedStage,
        compute: ComputeThread,
        off_device: Callable[[Tensor], Outgoing] = Tensor.cpu,
    ) -> None:
        self.stage = stage
        self.pace = PassTimes()
        self._compute = compute
        self._off_device = off_device
        self._joins = not (coding_error(stage.run) or pipeline_of(stage.run).audits)
        """Whether calls may be batched. That changes their rounding, which a coarse code would amplify in
        a retry, and an audit needs each microbatch's own gradient."""
        self._is_quick = True

    async def forward(self, x: Tensor, *, step: int, key: Hashable | None = None) -> Outgoing:
        """See HostedStage.forward. Cached calls are not batched, because each needs its own graph."""
        call = self._prepare((x,), step)
        compute = self._timed("forward", functools.partial(self.stage.forward, key=key))
        return await self._submit(("forward", key), call, compute, self._split_rows)

    async def backward(
        self,
        x: Tensor,
        grad_y: Tensor,
        *,
        step: int,
        count: bool,
        key: Hashable | None = None,
        on_counted: Callable[[], None] | None = None,
        on_sample: Callable[[Tensor], None] | None = None,
    ) -> Outgoing | None:
        """See HostedStage.backward.

        Args:
          on_counted: Called on trio's thread once this call's gradient is in the sum, before the result of any later
            work arrives. Must not raise.
          on_sample: Called on the compute thread with this call's `HostedStage.sample`.
        """
        backward = functools.partial(self.stage.backward, count=count, key=key)
        compute = self._timed("backward", self._sampling(backward, on_sample))
        call = self._prepare((x, grad_y), step)
        return await self._submit(
            ("backward", count, key), call, compute, self._split_optional_rows, on_counted
        )

    async def loss(
        self,
        x: Tensor,
        targets: Tensor,
        *,
        step: int,
        count: bool,
        on_counted: Callable[[], None] | None = None,
        on_sample: Callable[[Tensor], None] | None = None,
    ) -> ServedLoss:
        """See HostedStage.loss; the callbacks are as in `backward`."""
        loss = functools.partial(self.stage.loss, count=count)
        compute = self._timed("loss", self._sampling(loss, on_sample))
        call = self._prepare((x, targets), step)
        return await self._submit(("loss", count), call, compute, self._split_losses, on_counted)

    async def evaluate(
        self, x: Tensor, targets: Tensor, *, step: int | None = None
    ) -> tuple[float, ...]:
        """See HostedStage.evaluate. Without `step`, it uses the parameters in place when the work starts."""
        call = self._prepare((x, targets), step)
        return await self._submit(("evaluate",), call, self.stage.evaluate, _split_values)

    async def exclusive(self, fn: Callable[..., Result], *args: object) -> Result:
        """Run `fn` on the compute thread, ordered with the calls: to read the gradient, step, snapshot or load."""
        return await self._compute.run_own(fn, *args)

    def _prepare(self, tensors: tuple[Tensor, ...], step: int | None) -> _Call:
        return _Call(tensors, step, microbatches_of(self.stage.run, tensors[0].size(0)))

    async def _submit(
        self,
        kind: tuple[object, ...],
        call: _Call,
        compute: Callable[..., Whole],
        split: Callable[[Whole, Sequence[_Call]], Sequence[Result]],
        on_value: Callable[[], None] | None = None,
    ) -> Result:
        x = call.tensors[0]
        key = (self.stage.stage, *kind, call.step, x.dtype, tuple(x.shape[1:]))
        work = functools.partial(self._together, compute, split)
        joins = self._joins and self._is_quick and not self.stage.shortage.is_limiting
        return await self._compute.run_joined(
            work, call, key=key if joins else None, size=call.microbatches, on_value=on_value
        )

    # --- in the compute thread ---------------------------------------------------------------------------------

    def _sampling(
        self, compute: Callable[..., Whole], on_sample: Callable[[Tensor], None] | None
    ) -> Callable[..., Whole]:
        def sampling(*tensors: Tensor) -> Whole:
            self.stage.sample = torch.zeros(1)
            whole = compute(*tensors)
            if on_sample is not None:
                on_sample(self.stage.sample)
            return whole

        return sampling

    def _timed(self, kind: Pass, compute: Callable[..., Whole]) -> Callable[..., Whole]:
        def timed(x: Tensor, *others: Tensor) -> Whole:
            since_s = time.perf_counter()
            whole = compute(x, *others)
            microbatches = microbatches_of(self.stage.run, x.size(0))
            took_s = time.perf_counter() - since_s
            self.pace.took(kind, took_s, microbatches)
            self._is_quick = took_s < _QUICK_S * microbatches
            return whole

        return timed

    def _together(
        self,
        compute: Callable[..., Whole],
        split: Callable[[Whole, Sequence[_Call]], Sequence[Result]],
        calls: Sequence[_Call],
    ) -> Sequence[outcome.Outcome[Result]]:
        self._check_step(calls[0].step)
        if len(calls) == 1:
            try:
                whole = self.stage.retrying(lambda: compute(*calls[0].tensors))
            except (NonFiniteError, ClosedError) as error:
                return [outcome.Error(error)]
            return [outcome.Value(result) for result in split(whole, calls)]
        columns = zip(*(call.tensors for call in calls), strict=True)
        counted = self.stage.counted
        try:
            whole = compute(*(torch.cat(column) for column in columns))
            return [outcome.Value(result) for result in split(whole, calls)]
        except NonFiniteError:
            pass  # one caller's non-finite values must not fail the other calls
        except RuntimeError as error:
            if not is_device_full(error) or self.stage.counted != counted:
                raise
            self.stage.shortage.occurred()
        if self.stage.shortage.is_limiting:
            release_cache(self.stage.device)
        return [self._together(compute, split, [call])[0] for call in calls]

    def _split_rows(self, whole: Tensor, calls: Sequence[_Call]) -> Sequence[Outgoing]:
        parts = torch.split(whole, [call.tensors[0].size(0) for call in calls])
        return [self._off_device(part) for part in parts]

    def _split_optional_rows(
        self, whole: Tensor | None, calls: Sequence[_Call]
    ) -> Sequence[Outgoing | None]:
        return [None] * len(calls) if whole is None else self._split_rows(whole, calls)

    def _split_losses(self, whole: LossResult, calls: Sequence[_Call]) -> Sequence[ServedLoss]:
        losses = _split_values(whole.losses, calls)
        return list(map(ServedLoss, losses, self._split_optional_rows(whole.grad_x, calls)))

    def _check_step(self, step: int | None) -> None:
        here = self.stage.version
        if step is not None and step != here:
            raise (StepPassedError if step < here else StepAheadError)(asked=step, here=here)


def _split_values(whole: Sequence[float], calls: Sequence[_Call]) -> Sequence[tuple[float, ...]]:
    ends = list(accumulate(call.microbatches for call in calls))
    return [
        tuple(whole[end - call.microbatches : end]) for call, end in zip(calls, ends, strict=True)
    ]

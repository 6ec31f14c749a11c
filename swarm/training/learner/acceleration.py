"""Applies a node's `Speedups` to a whole model's passes."""

from __future__ import annotations

import logging
import os
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn

from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.models.contract import StageModule
from murmura.swarm.runtime.hosting.cpu_bfloat16 import choose_cpu_bfloat16
from murmura.swarm.runtime.hosting.device import (
    free_bytes,
    needs_float16,
    precision,
    tensor_core_dtype,
)
from murmura.swarm.runtime.hosting.device_names import MPS
from murmura.swarm.runtime.hosting.errors import StepInterruptedError
from murmura.swarm.runtime.hosting.memory import is_device_full
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.hosting.progress import allowing
from murmura.swarm.runtime.hosting.speedups import NO_SPEEDUPS, Speedups, has_room_for
from murmura.swarm.training.learner.float16 import Float16

log = logging.getLogger(__name__)

COMPILE_AFTER_S = 900.0
"""About the training time over which compiling repays itself. Waiting this long keeps the loss
small in a run that ends soon afterwards, and needs no forecast of how long the node stays."""
_COMPILING_S: Final = 600.0
"""How long a compiled pass may show no progress. Any of them may compile for a new shape."""
_COMPILER_BYTES: Final = 1 << 30


class Acceleration:
    """Speedups for one model on one device. Verified runs get none, because members recompute steps.

    Args:
      spare_bytes: host memory for activations, if known.
    """

    def __init__(
        self, run: RunSpec, hosted: HostedModule, wanted: Speedups, spare_bytes: int | None
    ) -> None:
        module = hosted.module
        self._device = hosted.device
        wanted = NO_SPEEDUPS if run.security.verify else wanted
        self._cpu_bfloat16 = wanted.cpu_bfloat16 and choose_cpu_bfloat16(
            run, hosted, spare_bytes, staged=False
        )
        self._has_adapters = bool(run.model.transformer and run.model.transformer.lora)
        # Rounding to 16 bits would swamp the difference between two perturbed losses.
        self._is_exact = run.is_zeroth_order
        # The gradient of 16-bit experts cannot be unscaled or taken back.
        may_scale = wanted.float16 and not run.has_lean_experts
        self.float16 = Float16(hosted) if may_scale and _suits_float16(hosted) else None
        self._parts: list[nn.Module] = []
        if isinstance(module, StageModule):
            if wanted.fused:
                hosted.fuse_optimizer()
                module.speed_up(
                    self._evaluates_in_float16,
                    cpu_bfloat16=self._cpu_bfloat16,
                    spare_bytes=spare_bytes or 0,
                )
            has_room = has_room_for(_COMPILER_BYTES, spare_bytes)
            # torch's compiler for Apple GPUs is a prototype.
            if wanted.compile and has_room and self._device.type != MPS:
                self._parts = module.compilable()
        self._compiled: dict[nn.Module, Callable[..., Any]] = {}
        self._trained_s = 0.0

    @property
    def is_compiled(self) -> bool:
        return bool(self._compiled)

    @property
    def is_mixed(self) -> bool:
        """Whether a GPU trains with 16-bit activations."""
        has_type = self.float16 is not None or tensor_core_dtype(self._device) == torch.bfloat16
        return has_type and not self._is_exact

    def precision(self) -> AbstractContextManager[object]:
        """Return the context for a forward pass."""
        if self._is_exact:
            return nullcontext()
        if self.float16 is not None and self.float16.is_active:
            return torch.autocast(self._device.type, torch.float16)
        if self._cpu_bfloat16 and torch.is_grad_enabled():
            return torch.autocast("cpu", torch.bfloat16)
        return precision(self._device)

    def inference(self) -> AbstractContextManager[object]:
        """Return the context for validation and generation. The parameters must not change in it.

        A CPU evaluates fully tuned weights in float32, as they are exported: rounding would hide
        their smallest changes. A frozen base loses nothing.
        """
        if self._cpu_bfloat16 and self._has_adapters:
            return torch.autocast("cpu", torch.bfloat16)
        return precision(self._device)

    def _evaluates_in_float16(self) -> bool:
        is_suitable = self.float16 is not None and not self.float16.problem
        return is_suitable and not self._is_exact and not torch.is_grad_enabled()

    @contextmanager
    def without_autocast(self) -> Iterator[None]:
        """For losses whose small differences matter."""
        before = self._is_exact
        self._is_exact = True
        try:
            yield
        finally:
            self._is_exact = before

    def differentiate(self, passes: Callable[[], float]) -> float:
        """Call forward and backward passes that leave no gradient if they fail, and return the loss."""
        if self._parts and self._trained_s >= COMPILE_AFTER_S:
            try:
                with self._compiled_parts():
                    return passes()
            except Exception as error:  # a cause other than the compiler recurs below
                if is_device_full(error) or isinstance(error, StepInterruptedError):
                    raise
                reason = str(error).strip().partition("\n")[0]
                log.info("training continues without torch.compile: reason=%s", reason)
                self._parts = []
                self._compiled = {}
        started_s = time.perf_counter()
        loss = passes()
        self._trained_s += time.perf_counter() - started_s
        return loss

    @contextmanager
    def _compiled_parts(self) -> Iterator[None]:
        """Parts of one class and shape share their compiled code."""
        with allowing(_COMPILING_S), warnings.catch_warnings(action="ignore"):
            if not self._compiled:
                _claim_cache()
                log.info("compiling the model's layers (`murmura run --no-compile` does not)")
                options: dict[str, Any] = {"compile_threads": 1}  # more would start processes
                self._compiled = {
                    part: torch.compile(part.forward, fullgraph=True, options=options)
                    for part in self._parts
                }
            try:
                for part, forward in self._compiled.items():
                    part.forward = forward
                yield
            finally:
                for part in self._compiled:
                    del part.forward


def _suits_float16(hosted: HostedModule) -> bool:
    """Autocast copies the trained weights, and an overflow would stay in batch norm's statistics."""
    return (
        needs_float16(hosted.device)
        and hosted.flat.dtype == torch.float32
        and free_bytes(hosted.device) >= 2 * hosted.flat.nbytes
        and not any(getattr(part, "track_running_stats", False) for part in hosted.module.modules())
    )


def _claim_cache() -> None:
    """Raise OSError if another user controls torch's directory in /tmp, from which it loads code."""
    from torch._inductor.runtime.cache_dir_utils import default_cache_dir

    folder = Path(default_cache_dir())
    folder.mkdir(mode=0o700, exist_ok=True)
    if folder.lstat().st_uid != os.geteuid():
        raise PermissionError(f"{folder} belongs to another user")
    folder.chmod(0o700)

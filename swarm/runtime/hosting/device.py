"""Where a model computes: the CPU or a GPU. All device-specific calls are here. Loads torch."""

from __future__ import annotations

import gc
import logging
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn

from murmura.swarm.runtime.hosting.device_names import ALL, MPS, device_names
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.hosting.memory import is_device_full
from murmura.swarm.runtime.hosting.speedups import BFLOAT16_CPU_FLAGS
from murmura.swarm.runtime.system.readings import available_memory_bytes

log = logging.getLogger(__name__)

ACCELERATOR = "cuda"
"""The torch device type that `--device cuda` and `auto` select. Its module has the API of `torch.cuda`."""
METAL = "mps"
"""The torch device type that `--device mps` selects. It shares the host's memory and has no float64."""
PAGING_DRIVER = Path("/dev/dxg")
"""WSL 2's. It moves excess GPU memory to the host, where other drivers raise an error."""
_PAGING_MARGIN_BYTES: Final = 256 << 20
"""For what CUDA's libraries allocate without torch."""
_BFLOAT16_CAPABILITY: Final = 8
"""Older GPUs only emulate bfloat16, which is slower than float32."""
_FLOAT16_CAPABILITY: Final = 7
_GROUPED_CAPABILITIES: Final = (9, 10)
_NO_TENSOR_CORES: Final = re.compile(r"GTX 16|\bMX\d|\bT\d{3}")
"""The smaller Turing chips, such as the GTX 1660, MX450 and T1000."""
ERROR_MAX: Final = 0.05
"""Relative to the CPU's result. Rounding to bfloat16 causes about a tenth of this."""
_LARGE_ELEMENTS: Final = 1 << 22
_STAGED_BYTES: Final = 32 << 20
"""Little, because WSL 2 and containers limit pinned memory."""
_LAUNCH_S: Final = 0.002
"""Per layer: about 200 kernels in both directions, at an assumed 10 microseconds each."""


@dataclass(slots=True)
class Choice:
    """What `find_device` has found. Like a GPU's context and its faults, it belongs to the process."""

    gpu: str | None = None
    failures: tuple[str, ...] = ()
    """Why GPUs were passed over."""
    was_full: bool = False
    """One of them only lacked free memory."""
    full: str | None = None
    """The first of those."""
    verdicts: dict[tuple[str, torch.device], bool] = field(default_factory=dict)
    """Whether a GPU computes an optional operation correctly."""
    earlier_peaks: dict[torch.device, int] = field(default_factory=dict)
    """What `PeakMeter` has made torch forget."""


choice = Choice()


def _backend() -> Any:
    return getattr(torch, ACCELERATOR)


def _metal() -> Any:
    return getattr(torch, METAL)


def _is_metal(device: str | torch.device) -> bool:
    return torch.device(device).type == METAL


def gpus() -> list[str]:
    """Return the GPUs that torch finds, whether or not they work."""
    count = _backend().device_count() if _backend().is_available() else 0
    return [f"{ACCELERATOR}:{index}" for index in range(count)]


def find_device(wanted: str) -> str:
    """Return torch's name for `auto`, `cpu`, `mps`, `cuda` or `cuda:1`, and make a GPU the calling thread's current one.

    A GPU must pass `check_device`. `auto` takes the first CUDA device that does, else the CPU.
    Of several devices, this returns the first. Raises DeviceError.
    """
    wanted = device_names(wanted)[0]
    if wanted == "cpu":
        return wanted
    is_optional = wanted in ("auto", ALL)
    failures: list[str] = []
    for name in gpus() if is_optional else [wanted]:
        try:
            check_device(device := gpu_named(name))
        except DeviceError as error:
            if not is_optional:
                choice.failures = (str(error),)
                raise
            log.warning("GPU not used: %s", error)
            failures.append(str(error))
        else:
            choice.gpu = device
            choice.failures = tuple(failures)
            return device
    choice.failures = tuple(failures) or ("PyTorch finds no GPU",)
    return "cpu"


def find_devices(wanted: str) -> list[str]:
    """Like `find_device`, followed by the further devices. Those are not checked. Raises DeviceError."""
    first = find_device(wanted)
    if wanted == ALL:
        return [first] if first == "cpu" else gpus()[gpus().index(first) :]
    further = device_names(wanted)[1:]
    return [first, *(name if name == "cpu" else gpu_named(name) for name in further)]


def gpu_named(wanted: str) -> str:
    """Return torch's name for a GPU, whether or not it works. Raises DeviceError."""
    if wanted == MPS:
        if not _metal().is_available():
            raise DeviceError("torch finds no Apple GPU here, and --device asks for mps")
        return f"{METAL}:0"
    found = gpus()
    index = int(wanted.partition(":")[2] or 0)
    if index < len(found):
        return found[index]
    present = f"only {', '.join(found)}" if found else "no GPU"
    build = "" if torch.version.cuda or torch.version.hip else ": this build of it has none"
    raise DeviceError(f"torch finds {present} here, and --device asks for {wanted}{build}")


def check_device(device: str) -> float:
    """Select a GPU, and return the relative error of a small forward and backward pass against the CPU.

    Raises DeviceError if the GPU fails or its results are wrong.
    """
    expected = _trial(torch.device("cpu"))
    try:
        if not _is_metal(device):
            _backend().set_device(device)
            if PAGING_DRIVER.exists():
                _unreserved_bytes(device)  # sets its limit
            # An H100 prefers it, but it builds a plan for each new shape, and ours keep changing.
            torch.backends.cuda.enable_cudnn_sdp(False)
        actual = _trial(torch.device(device))
    except RuntimeError as failure:
        if is_device_full(failure):
            choice.was_full = True
            choice.full = choice.full or device
        raise _unusable(device, failure) from failure
    error = relative_error(actual, expected)
    if not error <= ERROR_MAX:  # also NaN
        raise DeviceError(f"{device} computes wrong results: {error:.0%} off the CPU's")
    return error


def relative_error(actual: Iterable[Tensor], expected: Iterable[Tensor]) -> float:
    """Return the largest error among these tensors, or NaN."""
    errors = [(a - e).norm() / e.norm() for a, e in zip(actual, expected, strict=True)]
    return float(torch.stack(errors).max())


def usable_bytes(device: str) -> int:
    """Return the memory of a GPU that other programs leave to this one. Safe on any thread.

    Raises DeviceError after a lasting fault.
    """
    if _is_metal(device):  # it has no such faults
        return free_bytes(device) + int(_metal().current_allocated_memory())
    backend = _backend()
    try:
        backend.set_device(device)  # or this thread could open the first GPU as well
        backend.current_stream(device).query()  # reports a fault, and does not wait
        return _unreserved_bytes(device) + int(backend.memory_reserved(device))
    except RuntimeError as failure:
        raise _unusable(device, failure) from failure


def _unreserved_bytes(device: str | torch.device) -> int:
    """Return how much more torch may take. If the driver would page, make torch enforce that."""
    backend = _backend()
    free, total = backend.mem_get_info(device)
    if PAGING_DRIVER.exists():
        free = max(0, free - _PAGING_MARGIN_BYTES)
        share = (free + backend.memory_reserved(device)) / total
        backend.set_per_process_memory_fraction(min(1.0, share), device)
    return int(free)


def _unusable(device: str, failure: RuntimeError) -> DeviceError:
    reason = str(failure).strip().partition("\n")[0]
    return DeviceError(f"{device} cannot compute: {reason}")


@torch.enable_grad()
def _trial(device: torch.device) -> list[Tensor]:
    """Return the output and gradients of a one-layer language model, in the precision of training."""
    functional = nn.functional
    width = 64
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randint(width, (2, 1, 32), generator=generator).to(device)
    drawn = torch.randn(3, width, width, generator=generator) / width**0.5
    embedding, query, head = weights = [each.to(device).requires_grad_() for each in drawn]
    with precision(device):
        x = functional.layer_norm(functional.embedding(tokens, embedding), (width,))
        x = x + functional.scaled_dot_product_attention(x @ query, x, x, is_causal=True)
        logits = functional.gelu(x) @ head
        loss = functional.cross_entropy(logits.flatten(0, 2).float(), tokens.flatten())
    return [each.detach().float().cpu() for each in (logits, *torch.autograd.grad(loss, weights))]


def describe_device(device: str) -> str:
    """Return a human-readable device name."""
    if device == "cpu":
        return device
    if _is_metal(device):
        return f"{device} (Apple GPU, {_metal().recommended_max_memory() / 2**30:.0f} GB shared)"
    found = _backend().get_device_properties(device)
    return f"{device} ({found.name}, {found.total_memory / 2**30:.0f} GB)"


def product_name(device: str) -> str:
    """Return a GPU's name, such as `Tesla T4`."""
    return "Apple GPU" if _is_metal(device) else str(_backend().get_device_properties(device).name)


def size_and_uuid(device: str) -> tuple[int, str]:
    """Return a GPU's total memory, and its UUID if it has one. This takes none of its memory."""
    if _is_metal(device):
        return int(_metal().recommended_max_memory()), ""
    found = _backend().get_device_properties(device)
    return int(found.total_memory), str(getattr(found, "uuid", ""))


def free_bytes(device: str | torch.device) -> int:
    """Return the free memory of a GPU, including torch's unused cache, or else of the host."""
    if _is_metal(device):
        allowed = _metal().recommended_max_memory() - _metal().current_allocated_memory()
        return max(0, min(int(allowed), available_memory_bytes()))
    if torch.device(device).type != ACCELERATOR:
        return available_memory_bytes()
    backend = _backend()
    cached = backend.memory_reserved(device) - backend.memory_allocated(device)
    return _unreserved_bytes(device) + int(cached)


def peak_bytes(device: str) -> int:
    """Return the most memory that this process's tensors have taken on a GPU; 0 for the CPU."""
    if _is_metal(device):  # it records no peak, but keeps freed memory
        return int(_metal().driver_allocated_memory())
    if device == "cpu":
        return 0
    earlier = choice.earlier_peaks.get(torch.device(device), 0)
    return max(earlier, int(_backend().max_memory_allocated(device)))


def has_own_memory(device: torch.device) -> bool:
    """Tell whether it is a GPU that does not share the host's memory. Only those record a peak."""
    return device.type == ACCELERATOR and not _is_metal(device)


class PeakMeter:
    """Measures how far the use of a GPU's own memory rises from now on. It does not wait."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        choice.earlier_peaks[device] = peak_bytes(str(device))
        _backend().reset_peak_memory_stats(device)
        self._before = _backend().memory_allocated(device)

    def growth_bytes(self) -> int:
        return int(_backend().max_memory_allocated(self._device) - self._before)


def release_cache(device: str | torch.device) -> None:
    """Free a GPU's unused memory. After running out, call it outside the handler, whose traceback holds tensors."""
    if (kind := torch.device(device).type) in (ACCELERATOR, METAL):
        gc.collect()
        getattr(torch, kind).empty_cache()


def room_for_more(device: str, spare_bytes: int) -> int:
    """Return the cache budget: half of the free memory on a GPU, otherwise `spare_bytes`."""
    return spare_bytes if device == "cpu" else free_bytes(device) // 2


def device_of(module: nn.Module) -> torch.device:
    return next(module.parameters()).device


def send(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a small tensor or a block on a device, without waiting for the work that is queued there."""
    if not tensor.is_cpu or device.type != ACCELERATOR:
        return tensor.to(device)
    return pinned(tensor, device).to(device, non_blocking=True)


def pinned(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a copy that a GPU can fetch by itself. torch reuses its memory once that is done."""
    return tensor.pin_memory() if device.type == "cuda" else tensor


class Uploader:
    """Copies large tensors to a GPU while it computes, on a stream of their own."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = _backend().Stream(device) if has_own_memory(device) else None

    def prepare(self, targets: Sequence[Tensor], sources: Sequence[Tensor]) -> Callable[[], None]:
        """Return the work for another thread, which first waits for the kernels queued so far."""
        pairs = [
            pair
            for both in zip(targets, sources, strict=True)
            for pair in zip(*map(_staged_parts, both), strict=True)
        ]
        if self._stream is None:  # Metal has one queue, which only one thread may use
            for target, source in pairs:
                target.copy_(source)
            return lambda: None
        unused = self._event_on(_backend().current_stream(self._device))
        return lambda: self._copy(pairs, unused)

    def _copy(self, pairs: Sequence[tuple[Tensor, ...]], unused: Any) -> None:
        """One part is pinned while the one before it crosses the bus."""
        previous = unused
        with _backend().stream(self._stream):
            for target, source in pairs:
                staged = pinned(source, self._device)
                previous.synchronize()
                target.copy_(staged, non_blocking=True)
                previous = self._event_on(self._stream)
        previous.synchronize()

    @staticmethod
    def _event_on(stream: Any) -> Any:
        event = _backend().Event(blocking=True)  # otherwise waiting for it would occupy a core
        event.record(stream)
        return event


def _staged_parts(tensor: Tensor) -> tuple[Tensor, ...]:
    return torch.split(tensor.view(-1), _STAGED_BYTES // tensor.element_size())


def on_host(blocks: Iterable[Tensor]) -> Iterator[Tensor]:
    """Yield blocks on the host. A GPU copies the next into pinned memory while the caller uses one."""
    copies: deque[tuple[Tensor, Any]] = deque()

    def finished() -> Tensor:
        copy, event = copies.popleft()
        event.synchronize()
        return copy

    for block in blocks:
        if block.device.type != ACCELERATOR:
            yield block.cpu()
            continue
        copy = torch.empty(block.shape, dtype=block.dtype, pin_memory=block.is_cuda)
        copy.copy_(block, non_blocking=True)
        with _backend().device(block.device):
            (event := _backend().Event()).record()
        copies.append((copy, event))
        if len(copies) > 1:
            yield finished()
    while copies:
        yield finished()


def precision(device: torch.device) -> AbstractContextManager[object]:
    """Return the context for a forward pass: bfloat16 matrix products on a GPU that has hardware for them."""
    if _generation(device) >= _BFLOAT16_CAPABILITY:
        return torch.autocast(device.type, torch.bfloat16)
    return nullcontext()


def autocast_dtype(device: torch.device) -> torch.dtype | None:
    """Return the type of this thread's matrix products, if it uses mixed precision."""
    return torch.get_autocast_dtype(device.type) if torch.is_autocast_enabled(device.type) else None


def tensor_core_dtype(device: torch.device) -> torch.dtype | None:
    """Return the 16-bit type in which a GPU trains, if it has hardware for one."""
    if _generation(device) >= _BFLOAT16_CAPABILITY:
        return torch.bfloat16
    return torch.float16 if needs_float16(device) else None


def is_large(activations: Tensor, growth: float = 1.0) -> bool:
    """Tell whether a GPU takes longer for a layer on these than its host takes to launch it."""
    return not activations.is_cpu and growth * activations.numel() >= _LARGE_ELEMENTS


def has_grouped_product(device: torch.device) -> bool:
    """On all but these data-centre GPUs, torch's grouped product is a loop that follows a wait."""
    return _generation(device) in _GROUPED_CAPABILITIES


def needs_float16(device: torch.device) -> bool:
    """Tell whether a GPU has tensor cores for float16 but not for bfloat16, as a T4 or V100 has."""
    return _generation(device) == _FLOAT16_CAPABILITY


def _generation(device: torch.device) -> int:
    """Return the major compute capability, or 0 where it does not describe the tensor cores."""
    if device.type != ACCELERATOR:
        return 0
    major: int = _backend().get_device_capability(device)[0]
    name = _backend().get_device_properties(device).name
    return 0 if major == _FLOAT16_CAPABILITY and _NO_TENSOR_CORES.search(name) else major


def cpu_has_bfloat16() -> bool:
    """Tell whether the CPU has bfloat16 instructions. Emulating them is slower than float32."""
    return any(map(torch.cpu.get_capabilities().get, BFLOAT16_CPU_FLAGS))


def launch_seconds(device: torch.device, layers: int) -> float:
    """Estimate the part of a forward and backward pass that is the same for any batch size."""
    return 0.0 if device.type == "cpu" else layers * _LAUNCH_S

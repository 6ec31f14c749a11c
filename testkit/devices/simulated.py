"""Simulated accelerators, `card:0` and on request `card:1`: real numbers in host memory, with the rules of a GPU.

A card refuses mixed devices, CPU generators and `.numpy()`, has limited memory, follows CUDA's autocast rules,
and can fail for good. The first runs backward passes on an autograd thread. Both share one `State`.
Its streams run in order, but report work that a GPU could reorder. There are no CUDA kernels, and torch aborts if a backward hook raises on a device written in Python.
Importing this module makes it the process's GPU for good (through torch's
PrivateUse1 slot), so only child processes import it.
"""

from __future__ import annotations

import math
import weakref
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace

import torch
from torch.utils import backend_registration

from murmura.swarm.runtime.hosting import device
from testkit.devices import autocast, streams


@dataclass
class State:
    """What tests set and read. Sizes are in bytes."""

    capacity: int = 8 << 30
    allocation_max: int = 8 << 30
    """Larger allocations fail although memory is free, as they do when it is fragmented."""
    pages: bool = False
    """As under WSL 2, allocations beyond the capacity succeed."""
    allowed: float = math.inf
    """The limit that torch has been given."""
    capability: tuple[int, int] = (6, 1)
    """This computes in float32, (7, 5) in float16, and (8, 0) in bfloat16."""
    name: str = "simulated"
    count: int = 1
    is_faulty: bool = False
    """Every call fails, as after an illegal memory access."""
    is_metal: bool = False
    """Running out of memory raises Metal's error."""
    has_kernels: bool = True
    has_float64: bool = True
    product_factor: float = 1.0
    """Multiplies every matrix product."""
    used: int = 0
    peak: int = 0
    recent_peak: int = 0
    """Since torch's statistics were reset."""
    refused: int = 0
    products: int = 0
    product_dtypes: set[torch.dtype] = field(default_factory=set)
    copied: int = 0
    """Between the host and a card."""
    waits: int = 0
    """Operations for which the host of a GPU waits until the queued work is done."""
    calls: Counter[str] = field(default_factory=Counter)

    def reset(self) -> None:
        self.__init__(used=self.used, peak=self.used, recent_peak=self.used)

    def assert_products(self, more_than: int = 0) -> None:
        assert self.products > more_than

    def require_simulation(self) -> None:
        """On a real GPU, this skips the test."""

    def require_working(self) -> None:
        if self.is_faulty:
            raise torch.AcceleratorError("CUDA error: unspecified launch failure\nDetails.")

    def allocate(self, size: int) -> None:
        limit = min(self.allowed, math.inf if self.pages else self.capacity)
        if size > min(self.allocation_max, limit - self.used):
            self.refused += 1
            if self.is_metal:
                raise RuntimeError(f"MPS backend out of memory (MPS allocated: {self.used} bytes)")
            raise torch.OutOfMemoryError(f"card out of memory: {size} wanted, {self.used} in use")
        self.take(size)

    def take(self, size: int) -> None:
        self.used += size
        self.recent_peak = max(self.recent_peak, self.used)
        self.peak = max(self.peak, self.used)

    def free(self, size: int) -> None:
        self.used -= size


state = State()


_pending = []
"""Copies to the host that do not block. They happen when an event that follows them is awaited."""


class _Event(streams.Event):
    def record(self, stream=None):
        super().record(stream)
        self._copies = []
        if self.stream is streams.DEFAULT:
            self._copies, _pending[:] = list(_pending), []

    def synchronize(self):
        super().synchronize()
        for target, values in self._copies:
            target.copy_(values)


class _Backend(backend_registration._DummyBackendModule):
    """`torch.card`: the parts of `torch.cuda` and `torch.mps` that Murmura and torch use."""

    Event = _Event
    Stream = streams.Stream
    stream = staticmethod(streams.using)

    def get_amp_supported_dtype(self):
        return [torch.bfloat16, torch.float16]

    def device_count(self):
        return state.count

    def get_device_capability(self, device):
        return state.capability

    def get_device_properties(self, device):
        return SimpleNamespace(name=state.name, total_memory=state.capacity)

    def current_stream(self, device):
        streams.DEFAULT.query = state.require_working
        return streams.current()

    def mem_get_info(self, device):
        state.require_working()
        return state.capacity - state.used, state.capacity

    def set_per_process_memory_fraction(self, fraction, device):
        assert 0 <= fraction <= 1
        state.allowed = fraction * state.capacity

    def memory_allocated(self, device):
        return state.used

    memory_reserved = memory_allocated

    def max_memory_allocated(self, device):
        return state.recent_peak

    def reset_peak_memory_stats(self, device):
        state.recent_peak = state.used

    def recommended_max_memory(self):
        return state.capacity

    def current_allocated_memory(self):
        return state.used

    def driver_allocated_memory(self):
        return state.peak

    def set_device(self, device):
        index = torch.device(device).index
        assert index < state.count
        torch.autograd.set_multithreading_enabled(index == 0)  # torch has only one such thread

    def device(self, index):
        return nullcontext()

    def get_rng_state(self, device=None):
        return torch.get_rng_state()

    def set_rng_state(self, new_state, device=None):
        torch.set_rng_state(new_state)

    def empty_cache(self):
        """Nothing is cached."""


backend_registration._setup_privateuseone_for_python_backend("card", _Backend())
device.ACCELERATOR = "card"
# As on CUDA, `Module.to` then keeps each parameter's identity, and so tied weights stay tied.
torch.__future__.set_swap_module_params_on_conversion(True)
NAME = "card:0"
SETTING = "cuda"
CARD, CPU, aten = torch.device(NAME), torch.device("cpu"), torch.ops.aten
_CPU_KERNEL = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)


def _on_card(value):
    return isinstance(value, torch.Tensor) and value.device.type == "card"


def _require_dtype(*tensors):
    if not state.has_float64 and any(tensor.dtype == torch.float64 for tensor in tensors):
        raise TypeError("the card does not support float64")


class _Placed(torch.Tensor):
    """Only a subclass can be created on `card:1`. Its views are plain tensors there."""

    __torch_dispatch__ = classmethod(lambda *_: NotImplemented)


def _empty(dtype, card):
    if card == CARD:
        return torch._C._acc.create_empty_tensor((0,), dtype)
    placed = torch.Tensor._make_wrapper_subclass(_Placed, (0,), dtype=dtype, device=card)
    return aten.view.default.redispatch(_CPU_KERNEL, placed, (0,))


def as_card(tensor, card, into=None):
    """Return a host tensor's memory as a tensor on the card."""
    _require_dtype(tensor)
    host = tensor.untyped_storage()
    state.allocate(host.nbytes())
    weakref.finalize(host, state.free, host.nbytes())
    storage = torch._C._construct_storage_from_data_pointer(host.data_ptr(), card, host.nbytes())
    storage.host = host
    made = _empty(tensor.dtype, card) if into is None else into
    aten.set_.source_Storage_storage_offset.redispatch(
        _CPU_KERNEL, made, storage, tensor.storage_offset(), tensor.shape, tensor.stride()
    )
    return made


def _as_host(value):
    """Return an operator's argument as a CPU kernel takes it, sharing its memory."""
    if isinstance(value, torch.device):
        return CPU
    if not _on_card(value):
        return value
    if not value.numel():
        return torch.empty(value.shape, dtype=value.dtype, device=CPU)
    return torch.empty(0, dtype=value.dtype, device=CPU).set_(
        value.untyped_storage().host, value.storage_offset(), value.shape, value.stride()
    )


def map_nested(convert, value):
    """Like torch's `tree_map`, which would take most of the time of these tests."""
    if isinstance(value, list | tuple):
        return type(value)([map_nested(convert, each) for each in value])
    return convert(value)


def _one_card(name, args, values):
    """Return an operator's card. As on CUDA, only scalars and the indices of a tensor on the card may be on the host."""
    indices = args[1] if name in ("index", "_index_put_impl_") else ()
    for value in values:
        on_host = isinstance(value, torch.Tensor) and not _on_card(value) and value.dim()
        if isinstance(value, torch.Generator) or (on_host and all(value is not i for i in indices)):
            raise RuntimeError(f"{name}: expected all tensors on one device, found card:0 and cpu")
    cards = {value.device for value in values if _on_card(value)}
    if len(cards) > 1:
        raise RuntimeError(f"{name}: expected all tensors on one device, found two cards")
    named = [value for value in values if isinstance(value, torch.device) and value.index]
    return next(iter(named or cards), CARD)


def _waits(name, args):
    """A result for the host, a shape that depends on values, or indices that must be copied first."""
    if name in ("index", "_index_put_impl_"):
        return any(i is not None and (i.dtype == torch.bool or i.is_cpu) for i in args[1])
    return name in ("_local_scalar_dense", "equal", "nonzero", "masked_select", "_unique2")


def memories(values):
    return [value.untyped_storage().host for value in values if _on_card(value) and value.numel()]


def _histogram(values, *args, **kwargs):
    """Unlike a CPU, CUDA also counts integers."""
    return torch.histc(values.double(), *args, **kwargs).to(values.dtype)


def _compute(op, *args, **kwargs):
    name = op.overloadpacket.__name__
    if not state.has_kernels:
        raise RuntimeError("no kernel image is available for execution on the device\nDetails.")
    state.require_working()
    state.calls[name] += 1
    state.waits += _waits(name, args)
    given = {}

    def down(value):
        host = _as_host(value)
        given[id(host)] = value, host
        return host

    def up(value):
        if not isinstance(value, torch.Tensor):
            return value
        if id(value) not in given:
            return as_card(value, card)
        own = given[id(value)][0]
        return own if own.shape == value.shape else as_card(value, card, own)

    if name == "convolution_overrideable":
        op = aten.convolution.default
    elif name == "convolution_backward_overrideable":
        op, args = aten.convolution_backward.default, (*args[:3], [args[0].size(1)], *args[3:])
    elif name == "histc":
        op = _histogram
    elif name.startswith(("bitwise_", "remainder")):
        op = op.overloadpacket  # a Python number arrives where the overload wants a tensor
    call = partial(
        op, *map_nested(down, args), **{key: map_nested(down, each) for key, each in kwargs.items()}
    )
    card = _one_card(name, args, [value for value, _ in given.values()])
    streams.queue(name, read=memories(value for value, _ in given.values()))
    result = call()
    if name in ("mm", "addmm", "bmm"):
        state.products += 1
        state.product_dtypes.add(result.dtype)
        result.mul_(state.product_factor)
    return map_nested(up, result)


def _copy(source, target, non_blocking=False):
    state.require_working()
    _require_dtype(source, target)
    streams.queue("copy", read=memories([source]), written=memories([target]))
    if not non_blocking and source.device != target.device:
        streams.current().synchronize()
    state.copied += source.nbytes * (source.device != target.device)
    if non_blocking and target.is_cpu:
        _pending.append((target.zero_(), _as_host(source).clone()))
        return target
    state.waits += source.device != target.device and not (non_blocking and _on_card(target))
    _as_host(target).copy_(_as_host(source))
    return target


_fallback, _kernels = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
_fallback.fallback(_compute, "PrivateUse1")
autocast.register(_fallback, _kernels)
_kernels.impl("_copy_from", _copy, "PrivateUse1")
for _name in ("view", "as_strided", "_reshape_alias", "unfold", "view_as_real", "view_as_complex"):
    _kernels.impl(
        _name, partial(getattr(aten, _name).default.redispatch, _CPU_KERNEL), "PrivateUse1"
    )
for _name in (
    "convolution_overrideable",
    "convolution_backward_overrideable",
    "native_layer_norm",
    "native_group_norm",
):
    _kernels.impl(_name, partial(_compute, getattr(aten, _name).default), "PrivateUse1")

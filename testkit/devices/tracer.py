"""Traces real code on the simulated card, at any size: large tensors have shapes but no values."""

from __future__ import annotations

import functools
import gc
import weakref
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from murmura.swarm.inputs.huggingface.frozen import FrozenWeight
from testkit.devices import streams
from testkit.devices.costs import Card, Timeline
from testkit.devices.simulated import CARD, CPU, as_card, aten, map_nested, memories, state

_NO_KERNEL = ("empty", "new_empty", "_unsafe_view", "set_", "resize_", "_local_scalar_dense")
_WAITING = ("_local_scalar_dense", "nonzero", "equal", "allclose", "masked_select", "_grouped_mm")
_GATHERS = ("index", "index_select", "embedding", "gather", "nll_loss_forward")
_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
_COMPUTED_BYTES_MAX = 1024
_outlines = {}
"""The results of operators on the meta device, by the forms of their arguments."""


class Tracer(TorchDispatchMode):
    """Enters each operation of the card in `timeline`."""

    def __init__(self, card: Card) -> None:
        super().__init__()
        self._card = card
        self.timeline = Timeline(card)
        self.skew = 0.0
        """Tokens choose the nth most popular expert in proportion to n ** -skew."""
        self.peak_bytes = 0
        self._copies_values = False
        self._pinned = weakref.WeakValueDictionary()

    def restart(self) -> Timeline:
        """Begin a new timeline. From now on, inputs from the host keep their values."""
        self.timeline = Timeline(self._card)
        self._copies_values = True
        return self.timeline

    def pinned(self, tensor, device):
        self.timeline.pin(tensor.nbytes)
        self._pinned[id(tensor)] = tensor
        return tensor

    def allocate(self, size: int) -> None:
        """An error in a backward pass would abort the process, so an excess is only recorded."""
        state.take(size)
        self.peak_bytes = max(self.peak_bytes, state.used)

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        timeline = self.timeline
        if FrozenWeight in types:
            timeline.on_host("frozen_calls")
            return NotImplemented
        kwargs = kwargs or {}
        name = op.overloadpacket.__name__
        given = _tensors(*args, *kwargs.values())
        places = {kwargs.get("device"), *(tensor.device for tensor in given)} - {None}
        if CARD not in places:
            return op(*args, **kwargs)
        if _is_composite(op):
            with self:
                return op._op_dk(_COMPOSITE, *args, **kwargs)
        if op.is_view or name.startswith(_NO_KERNEL) or torch.Tag.inplace_view in op.tags:
            timeline.on_host("waits" if name in _WAITING else "views")
            return op(*args, **kwargs)
        if name.startswith(("index", "_index")) and any(t.dtype == torch.bool for t in given[1:2]):
            timeline.on_host("waits")
            args = (args[0], given[1].nonzero().unbind(1), *args[2:])
        if name in _WAITING:
            timeline.on_host("waits")
        result = self._result(op, name, args, kwargs, given)
        is_transfer = name in ("copy_", "_to_copy") and len(places) > 1
        inputs = [each for each in given if each is not kwargs.get("out")]
        self._launch(name, inputs, _tensors(result), is_transfer=is_transfer)
        written = memories(_tensors(result) if op._schema.is_mutable else ())
        streams.queue(name, read=memories(given), written=written)
        if is_transfer and not (kwargs.get("non_blocking") or args[-1] is True):
            timeline.on_host("waits")
        return result

    def _launch(self, name, given, made, *, is_transfer):
        read = [] if name.startswith("new_") else given
        touched = (*(made if name in _GATHERS else read), *(made or given))
        if "4bit" in name:
            self.timeline.on_host("nf4_calls")
        if name == "gemm_4bit" and given[0].numel() > 8 * given[0].size(-1):
            self.timeline.launch("dequantize_4bit", 5 * given[1].nbytes)
        self.timeline.launch(
            name,
            sum(min(each.nbytes, each.untyped_storage().nbytes()) for each in touched),
            _flops(name, given, made),
            is_float32=bool(given) and given[0].dtype == torch.float32,
            copied=made[0].nbytes if is_transfer else 0,
            is_pageable=is_transfer and any(t.is_cpu and id(t) not in self._pinned for t in given),
            # Before Hopper, a grouped product is a loop. A long list of tensors takes several kernels.
            count=len(given[2]) if name == "_grouped_mm" else 1 + len(given) // 128,
        )

    def _result(self, op, name, args, kwargs, given):
        is_factory = name in ("zeros", "ones", "full") or name.startswith("new_")
        is_input = name == "_to_copy" and self._copies_values and args[0].is_cpu
        if name == "aminmax":  # small tensors may hold the undefined values of skipped products
            return op(args[0].new_ones(1))
        if is_input or name == "any" or not (is_factory or any(map(_is_bulk, given))):
            return op(*args, **kwargs)
        if name in ("equal", "allclose"):
            return True
        if name in ("topk", "argmax"):
            return op(self._preferences(args[0].shape).to(args[0]), *args[1:], **kwargs)
        if op._schema.is_mutable:
            return kwargs.get("out", args[0]) if op._schema.returns else None
        outline = _outline(op, args, kwargs, given)
        if is_factory and not _is_bulk(outline):
            return op(*args, **kwargs)
        return map_nested(functools.partial(_hollow, on_host=kwargs.get("device") == CPU), outline)

    def _preferences(self, shape):
        """They repeat, as they must when a layer is recomputed."""
        waits = torch.empty(shape).exponential_(generator=torch.Generator().manual_seed(0))
        return -waits * torch.arange(1, shape[-1] + 1) ** self.skew


class _Thread:
    """An executor that works at once, on a clock of its own."""

    def __init__(self, tracer, *_, **__):
        self._tracer = tracer
        self._idle_s = weakref.WeakKeyDictionary()

    def submit(self, work):
        timeline = self._tracer.timeline
        submitted_s, counts = timeline.now_s, timeline.counts.copy()
        timeline.wait_until(self._idle_s.get(timeline, 0.0))
        work()
        end_s = self._idle_s[timeline] = timeline.now_s
        timeline.now_s = submitted_s
        counts["streamed_gb"] = timeline.counts["streamed_gb"]
        timeline.counts.clear()
        timeline.counts.update(counts)
        future = Future()
        future.result = lambda: timeline.wait_until(end_s)
        return future


def _timed_events(tracer):
    class Event(torch.card.Event):
        def record(self, stream=None):
            super().record(stream)
            self._timeline, self._end_s = tracer.timeline, tracer.timeline.end_of(self.stream)

        def synchronize(self):
            super().synchronize()
            self._timeline.wait_until(self._end_s)

    return Event


@contextmanager
def tracing(card: Card):
    """Yield a `Tracer`. Attention and `rms_norm` count as the fused kernels that CUDA has."""
    gc.collect()
    torch.manual_seed(0)
    state.capability = card.capability
    state.capacity = int(card.free_gib * 2**30)
    tracer = Tracer(card)
    replacements = {
        "murmura.swarm.inputs.huggingface.attention.has_fused_kernel": _has_fused_kernel,
        "murmura.swarm.inputs.huggingface.gpu_trials.works": lambda trial, device: True,
        "testkit.devices.simulated.state.allocate": tracer.allocate,
        "murmura.swarm.inputs.huggingface.streaming.ThreadPoolExecutor": functools.partial(
            _Thread, tracer
        ),
        "murmura.swarm.runtime.hosting.device.pinned": tracer.pinned,
        "torch.card.Event": _timed_events(tracer),
        "torch.tensor": _tensor,
        "torch.nn.functional.scaled_dot_product_attention": _attention,
        "torch.nn.functional.rms_norm": _rms_norm,
    }
    with patched(replacements), torch.autograd.set_multithreading_enabled(False), tracer:
        yield tracer


@contextmanager
def patched(replacements):
    with ExitStack() as stack:
        for name, value in replacements.items():
            stack.enter_context(patch(name, value))
        yield


@functools.cache
def _is_composite(op):
    return op.has_kernel_for_dispatch_key(_COMPOSITE)


def _tensors(*values):
    groups = (value if isinstance(value, list | tuple) else [value] for value in values)
    return [each for group in groups for each in group if isinstance(each, torch.Tensor)]


def _is_bulk(tensor):
    is_index = tensor.dtype in (torch.int64, torch.int32, torch.bool)
    return not is_index and tensor.untyped_storage().nbytes() > _COMPUTED_BYTES_MAX


def _outline(op, args, kwargs, given):
    if op is aten._grouped_mm.default:  # its meta function takes only bfloat16
        groups = [len(given[2])] * (given[1].dim() == 2)
        return _meta(given[0]).new_empty(*groups, len(given[0]), given[1].size(-1))
    if (key := (op, _form((*args, *kwargs.items())))) not in _outlines:
        _outlines[key] = op(*map_nested(_meta, args), **{k: _meta(v) for k, v in kwargs.items()})
    return _outlines[key]


def _hollow(outline, *, on_host):
    if not isinstance(outline, torch.Tensor):
        return outline
    made = torch.empty_strided(outline.shape, outline.stride(), dtype=outline.dtype)
    if on_host or not _is_bulk(made):
        made.fill_(1)
    return made if on_host else as_card(made, CARD)


def _meta(value):
    if isinstance(value, torch.Tensor):
        return torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device="meta")
    return torch.device("meta") if isinstance(value, torch.device) else value


def _form(value):
    if isinstance(value, list | tuple):
        return tuple(map(_form, value))
    return (value.shape, value.stride(), value.dtype) if isinstance(value, torch.Tensor) else value


def _flops(name, given, made):
    if name in ("mm", "bmm", "gemm_4bit"):
        return 2 * made[0].numel() * given[0].size(-1)
    if name in ("addmm", "addmm_", "baddbmm", "baddbmm_"):
        return 2 * made[0].numel() * given[1].size(-1)
    if name == "_grouped_mm":
        return 2 * given[0].numel() * given[1].size(-1)
    if "flash_attention" in name:
        factor, unmasked_inputs = (5, 6) if "backward" in name else (2, 3)
        is_masked = len(given) > unmasked_inputs  # then no block is skipped
        return factor * given[0].numel() * given[2].size(2) * (1 + is_masked)
    return 0


def _attention(query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, **_):
    dtype = torch.get_autocast_dtype("card") if torch.is_autocast_enabled("card") else query.dtype
    inputs = [each.to(dtype) for each in (query, key, value)]
    mask = None if attn_mask is None else attn_mask.to(dtype)
    kernel = aten._scaled_dot_product_flash_attention_for_cpu
    return kernel(*inputs, 0.0, is_causal, attn_mask=mask)[0]


def _has_fused_kernel(query, key, value, mask, dropout=0.0):
    has_flash = state.capability >= (8, 0) and mask is None and torch.is_autocast_enabled("card")
    return has_flash or query.size(1) == key.size(1)


def _rms_norm(x, shape, weight, eps):
    """On CUDA it shares the kernels of `layer_norm`, if both operands have one type."""
    assert x.dtype == weight.dtype
    return torch.nn.functional.layer_norm(x, shape, weight, None, eps)


def _tensor(data, *, device=None, make=torch.tensor, **options):
    """Under a dispatch mode, torch cannot build a constant on the simulated card."""
    return make(data, **options).to(device)

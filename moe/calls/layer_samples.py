"""Applies `moe.calls.samples` to a call that covers several experts. Runs on the codec thread."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from murmura.moe.calls.samples import Sample, Samples, Source, choose_rows
from murmura.moe.huggingface.rows import Result, RowCodec, Rows
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.moe.layer_calls import SKIPPED, LayerCall, LayerReply
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.calls.rpc import Response
from murmura.swarm.runtime.hosting.device import send


@dataclass(frozen=True, slots=True)
class LayerRequest:
    call: LayerCall
    rows: Rows
    wires: Sequence[WireTensor]
    """The encoded rows."""


@dataclass(frozen=True, slots=True)
class _Copied:
    """Some rows of a call, on the CPU."""

    index: Tensor
    x: Tensor
    grad_y: Tensor | None
    values: Tensor
    rounding: Tensor


class LayerResponse:
    """Decodes a host's response. Raises RemoteProtocolError."""

    def __init__(
        self, codec: RowCodec, request: LayerRequest, response: Response[LayerReply]
    ) -> None:
        self._codec = codec
        self._request = request
        self._wires = response.tensors
        self._versions = response.message.versions
        if len(self._versions) != len(request.call.experts):
            raise RemoteProtocolError("a reply must have one version per expert")
        self._result = codec.result_untrusted(response.tensors, request.rows)

    @torch.no_grad()
    def screened(self, samples: Samples, sources: Sequence[Source]) -> Result:
        """Sample the call's experts, and return the result, with zeros for a refused gradient."""
        rows = self._request.rows
        result = self._result
        is_backward = rows.grad_y is not None
        wanted = [
            i for i, each in enumerate(sources) if samples.wants(each, is_backward=is_backward)
        ]
        for place, sample in self._samples(wanted).items():
            samples.add(sources[place], sample)
        if rows.grad_y is None or result.grad_weights is None:
            samples.note_output(sources[0].uid, x=rows.x, y=result.values)
            return result
        longest = int(result.values.norm(dim=1).argmax())
        source = sources[self._request.call.experts.index(int(rows.choices[longest].max()))]
        # A weight's gradient is the product of grad_y and an output, whose length follows that of x.
        products = rows.grad_y.norm(dim=1) * rows.x.norm(dim=1)
        pairs = (rows.grad_y, result.values), (products, result.grad_weights)
        if all(samples.admits_gradient(source, sent=a, returned=b) for a, b in pairs):
            return result
        return Result(torch.zeros_like(result.values), torch.zeros_like(result.grad_weights))

    def sample(self, place: int) -> Sample | None:
        """Sample the expert at this position of the call, if any row uses it alone."""
        return self._samples([place]).get(place)

    def _samples(self, places: Sequence[int]) -> dict[int, Sample]:
        """The rows of all samples leave the device together."""
        if not places:
            return {}
        experts = self._request.call.experts
        alone = self._single_experts()
        chosen = [row for place in places for row in choose_rows(alone == experts[place])]
        if not chosen:
            return {}
        copied = self._copy(torch.tensor(chosen))
        owners = alone[copied.index].where(copied.rounding.isfinite(), SKIPPED)
        masks = {place: owners == experts[place] for place in places}
        return {i: self._sample(i, copied, mask) for i, mask in masks.items() if mask.any()}

    def _single_experts(self) -> Tensor:
        """Return each row's only expert (R,), or SKIPPED if the row cannot be checked.

        A result is a sum over the host's experts, and a zero gradient shows nothing.
        """
        rows = self._request.rows
        is_usable = (rows.choices != SKIPPED).sum(dim=1) == 1
        if rows.grad_y is not None:
            is_usable &= rows.grad_y.any(dim=1).cpu()
        return rows.choices.amax(dim=1).where(is_usable, SKIPPED)

    def _copy(self, index: Tensor) -> _Copied:
        """The inputs are as the host has received them."""
        device = self._result.values.device
        on_device = send(index, device)

        def take(tensor: Tensor) -> Tensor:
            return tensor.index_select(0, on_device).cpu()

        rows = self._codec.rows_untrusted(self._request.wires, self._request.call, device)
        return _Copied(
            index=index,
            x=take(rows.x),
            grad_y=None if rows.grad_y is None else take(rows.grad_y),
            values=take(self._result.values),
            rounding=take(self._codec.rounding(self._wires, self._result)),
        )

    def _sample(self, place: int, copied: _Copied, mask: Tensor) -> Sample:
        rows = self._request.rows
        index = copied.index[mask]
        slots = rows.choices[index] != SKIPPED
        grad_weights = self._result.grad_weights
        first = last = self._versions[place]
        backward = self._request.call.backward
        if backward and backward.microbatch.sequences and backward.versions[place] != last:
            first -= 1  # this call may have completed the batch
        return Sample(
            versions=(first, last),
            x=copied.x[mask],
            values=copied.values[mask],
            grad_y=None if copied.grad_y is None else copied.grad_y[mask],
            weights=rows.weights.detach()[index][slots],
            grad_weights=None if grad_weights is None else grad_weights[index][slots],
            rounding=float(copied.rounding[mask].norm()),
        )

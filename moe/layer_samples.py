"""Applies `moe.samples` to a call that covers several experts. Runs on the codec thread."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from murmura.moe.huggingface.rows import Result, RowCodec, Rows
from murmura.moe.samples import Sample, Samples, Source, choose_rows
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.moe.layer_calls import SKIPPED, LayerCall, LayerReply
from murmura.swarm.calls import WireTensor
from murmura.swarm.calls.rpc import Response


@dataclass(frozen=True, slots=True)
class LayerRequest:
    call: LayerCall
    rows: Rows
    wires: Sequence[WireTensor]
    """The encoded rows."""


class LayerResponse:
    """Decodes a host's response. Raises RemoteProtocolError."""

    def __init__(
        self, codec: RowCodec, request: LayerRequest, response: Response[LayerReply]
    ) -> None:
        self._codec = codec
        self._request = request
        self._versions = response.message.versions
        if len(self._versions) != len(request.call.experts):
            raise RemoteProtocolError("a reply must have one version per expert")
        self._result = codec.result_untrusted(response.tensors, request.rows)

    @torch.no_grad()
    def screened(self, samples: Samples, sources: Sequence[Source]) -> Result:
        """Sample the call's experts, and return the result, with zeros for a refused gradient."""
        rows = self._request.rows
        result = self._result
        for place, source in enumerate(sources):
            is_wanted = samples.wants(source, is_backward=rows.grad_y is not None)
            if is_wanted and (sample := self.sample(place)):
                samples.add(source, sample)
        if rows.grad_y is None or result.grad_weights is None:
            samples.note_output(sources[0].uid, x=rows.x, y=result.values)
            return result
        longest = result.values.norm(dim=1).argmax()
        source = sources[self._request.call.experts.index(int(rows.choices[longest].max()))]
        # A weight's gradient is the product of grad_y and an output, whose length follows that of x.
        products = rows.grad_y.norm(dim=1) * rows.x.norm(dim=1)
        pairs = (rows.grad_y, result.values), (products, result.grad_weights)
        if all(samples.admits_gradient(source, sent=a, returned=b) for a, b in pairs):
            return result
        return Result(torch.zeros_like(result.values), torch.zeros_like(result.grad_weights))

    def sample(self, place: int) -> Sample | None:
        """Sample the expert at this position of the call, if any row uses it alone."""
        call = self._request.call
        is_chosen = self._request.rows.choices == call.experts[place]  # (R, k)
        if not (chosen := choose_rows(is_chosen.any(dim=1) & self._is_usable)):
            return None
        index = torch.tensor(chosen)
        rows = self._received
        slots = is_chosen[index]
        grad_weights = self._result.grad_weights
        first = last = self._versions[place]
        backward = call.backward
        if backward and backward.microbatch.sequences and backward.versions[place] != last:
            first -= 1  # this call may have completed the batch
        return Sample(
            versions=(first, last),
            x=rows.x[index],
            values=self._result.values[index],
            grad_y=None if rows.grad_y is None else rows.grad_y[index],
            weights=rows.weights[index][slots],
            grad_weights=None if grad_weights is None else grad_weights[index][slots],
            rounding=float(self._rounding[index].norm()),
        )

    @cached_property
    def _is_usable(self) -> Tensor:
        """(R,). A result is a sum over the host's experts, and a zero gradient shows nothing."""
        rows = self._request.rows
        is_single = (rows.choices != SKIPPED).sum(dim=1) == 1
        return is_single if rows.grad_y is None else is_single & rows.grad_y.any(dim=1)

    @cached_property
    def _received(self) -> Rows:
        return self._codec.rows_untrusted(self._request.wires, self._request.call)

    @cached_property
    def _rounding(self) -> Tensor:
        return self._codec.rounding(self._result.values)

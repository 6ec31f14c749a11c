"""Converts a matrix between number formats in bands of rows, on this process's GPU or its cores.

Audits, caches and merged exports need the same bits from every device. So conversions use only table
lookups and arithmetic that IEEE 754 defines exactly, and a GPU must first reproduce the CPU's result.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from murmura.swarm.runtime.hosting import device
from murmura.swarm.runtime.hosting.progress import advance

log = logging.getLogger(__name__)

_THREAD_ELEMENTS: Final = 1 << 18
"""Each thread's part of a band stays in its cache. A smaller matrix is not worth sending to a GPU."""
_BAND_ELEMENTS_MAX: Final = 1 << 21
"""A band takes about 50 MB, which a GPU can spare during training."""


@dataclass(frozen=True, slots=True)
class Conversion:
    name: str
    convert: Callable[..., Sequence[Tensor]]
    """Maps rows of the sources to the same rows of the targets, on any device."""
    trial: Callable[[], Sequence[Tensor]]
    """Returns small sources that reveal inexact arithmetic."""

    def write(self, targets: Sequence[Tensor], *, sources: Sequence[Tensor]) -> None:
        """Fill the targets. All tensors are on the host, and have the same number of rows."""
        rows = len(sources[0])
        elements = max(each.numel() for each in (*sources, *targets))
        done = 0

        def finish_on(where: str, band_elements: int) -> None:
            nonlocal done
            while done < rows:
                band = slice(done, done + max(1, band_elements * rows // elements))
                results = self.convert(*(source[band].to(where) for source in sources))
                for target, result in zip(targets, results, strict=True):
                    target[band] = result.cpu()
                done = band.stop
                advance()

        if (gpu := device.choice.gpu) and elements > _THREAD_ELEMENTS:
            try:
                if _is_exact(self, gpu):
                    finish_on(gpu, _BAND_ELEMENTS_MAX)
            except (RuntimeError, TypeError) as error:  # full, faulty, or without a data type
                log.debug("%s continues on the CPU: %s", self.name, str(error))
        finish_on("cpu", min(torch.get_num_threads() * _THREAD_ELEMENTS, _BAND_ELEMENTS_MAX))


@functools.cache
def _is_exact(conversion: Conversion, gpu: str) -> bool:
    sources = conversion.trial()

    def bytes_from(where: str) -> Tensor:
        results = conversion.convert(*(source.to(where) for source in sources))
        return torch.cat([result.cpu().flatten().view(torch.uint8) for result in results])

    is_exact = torch.equal(bytes_from(gpu), bytes_from("cpu"))
    if not is_exact:
        log.info("%s runs on the CPU, because %s gives other results", conversion.name, gpu)
    return is_exact


def look_up(table: Tensor, indices: Tensor) -> Tensor:
    """Return `table[indices]`. On a CPU, indexing is slower, and `index_select` uses one thread."""
    rows = indices.flatten(1).long()
    return table.to(rows.device).expand(len(rows), -1).gather(1, rows).view(indices.shape)

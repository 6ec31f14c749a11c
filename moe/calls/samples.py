"""Bounds the gradients that remote experts return, and keeps rows of their responses for checks.

Shapes: R rows, C width.
"""

from __future__ import annotations

import math
import random
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import trio
from torch import Tensor

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.checks.bound import GradientBound
from murmura.protocols.moe.uid import ExpertUID
from murmura.swarm.runtime.hosting.finite import norm

ROWS_CHECKED: Final = 16
_PAUSE_S: Final = 1.0
"""Between samples of one expert and direction, which keeps their cost small in a fast run."""
_SECRET: Final = random.SystemRandom()


@dataclass(frozen=True, slots=True)
class Source:
    """One copy of an expert."""

    uid: ExpertUID
    host: PeerID
    generation: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """Rows of one call, as its host has received and answered them."""

    versions: tuple[int, int]
    """The lowest and highest version that may have computed it."""
    x: Tensor
    """(R, C)"""
    values: Tensor
    """(R, C): y in a forward pass, and grad_x in a backward pass."""
    grad_y: Tensor | None = None
    weights: Tensor | None = None
    """(R,), if the host scales the output."""
    grad_weights: Tensor | None = None
    rounding: float = 0.0
    """The norm of the error in `values` that encoding explains, besides a check's tolerance."""


@dataclass(slots=True)
class Drawn:
    """The samples of one direction since they were last taken."""

    last: Sample
    """The closest to the next snapshot, so its check is the most exact."""
    last_s: float
    secret: Sample
    """A random one, which a host cannot predict."""
    count: int = 1


class Samples:
    """Create it in the event loop. Any thread may use it.

    Args:
      is_kept: whether this node has a backup of that copy.
      is_faulty: whether this node, or two others, have found a host faulty.
    """

    def __init__(
        self, width: int, *, is_kept: Callable[[Source], bool], is_faulty: Callable[[PeerID], bool]
    ) -> None:
        self._is_kept = is_kept
        self._is_faulty = is_faulty
        self._now_s = trio.lowlevel.current_clock().current_time
        self._bound = GradientBound(width)
        self._lock = threading.Lock()
        self._drawn: dict[tuple[ExpertUID, bool], tuple[Source, Drawn]] = {}
        self.watched: set[Source] = set()
        """Every response of these is sampled."""
        self.oversized: dict[PeerID, ExpertUID] = {}
        """The hosts that have exceeded the bound. Their auditor removes them."""

    def note_output(self, uid: ExpertUID, *, x: Tensor, y: Tensor) -> None:
        self._bound.note_output(uid.layer, x_norm=norm(x.detach()), y_norm=norm(y))

    def admits_gradient(self, source: Source, *, sent: Tensor, returned: Tensor) -> bool:
        """Tell whether a gradient may reach the trunk."""
        if self._bound.admits(source.uid.layer, sent_norm=norm(sent), returned_norm=norm(returned)):
            return not self._is_faulty(source.host)
        self.oversized[source.host] = source.uid
        return False

    def wants(self, source: Source, *, is_backward: bool) -> bool:
        drawn = self._find(source, is_backward)
        is_due = self._now_s() >= (drawn.last_s if drawn else -math.inf) + _PAUSE_S
        return source in self.watched or (is_due and self._is_kept(source))

    def add(self, source: Source, sample: Sample) -> None:
        is_backward = sample.grad_y is not None
        new = Drawn(sample, self._now_s(), sample)
        with self._lock:
            if old := self._find(source, is_backward):
                new.count += old.count
                new.secret = old.secret if _SECRET.randrange(new.count) else sample
            self._drawn[source.uid, is_backward] = source, new

    def has_gradient(self, source: Source) -> bool:
        return self._find(source, is_backward=True) is not None

    def take(self, source: Source) -> list[Drawn]:
        with self._lock:
            found = [self._drawn.pop((source.uid, way), None) for way in (False, True)]
        return [drawn for of, drawn in filter(None, found) if of == source]

    def _find(self, source: Source, is_backward: bool) -> Drawn | None:
        of, drawn = self._drawn.get((source.uid, is_backward), (None, None))
        return drawn if of == source else None


def choose_rows(is_usable: Tensor) -> list[int]:
    """Return a secret choice among the rows that a mask (R,) marks."""
    rows = is_usable.nonzero().flatten().tolist()
    return _SECRET.sample(rows, min(len(rows), ROWS_CHECKED))


def expert_sample(
    version: int, x: Tensor, values: Tensor, grad_y: Tensor | None = None
) -> Sample | None:
    """Sample a call to a single expert. `version` is that of its reply, which follows any step."""
    sent = x if grad_y is None else grad_y
    if not (rows := choose_rows(sent.any(dim=1))):
        return None
    version -= grad_y is not None
    return Sample(
        versions=(version, version),
        x=x.detach()[rows],
        values=values[rows],
        grad_y=None if grad_y is None else grad_y[rows],
    )

"""The interface of outer methods: what a peer sends in a round, and what the mean does to the shared state.

Shared state is float32 on the CPU and changes by exactly rounded operations (`swarm.runtime.hosting.exact`),
so that peers that take the same means have the same bits on any CPU. All methods run on the compute
thread, on one fragment at a time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Self

import torch
from torch import Tensor

from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.methods.layout import Fragments
from murmura.swarm.runtime.averaging.codecs import BlockCodec
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.device import on_host, send
from murmura.swarm.runtime.hosting.finite import require_finite
from murmura.swarm.runtime.hosting.flat import FlatLayout
from murmura.swarm.runtime.hosting.mixed_vector import MixedVector
from murmura.swarm.runtime.hosting.progress import advance


class OuterMethod(ABC):
    """Base class of outer methods. A subclass implements `step`; see docs/contributing/extending.md.

    Proposals have the length and the units of an outer gradient, so that the default defences can
    test `parameters - mean`. A peer that trains alone calls only `step`, with its outer gradient.

    Args:
      parameters: (n,), those that all peers start with; copied.
    """

    codec: BlockCodec | None = None
    """Encodes proposals and means. None takes the run's `collective.codec`."""
    spool_folder: Path | None = None
    """A directory for large temporary vectors."""
    spools_copies = False
    """A `shared_copy` does not fit in memory."""

    def __init__(self, spec: CollectiveSpec, fragments: Fragments, parameters: Tensor) -> None:
        self.fragments = fragments
        self._spec = spec
        self.parameters = spool.clone(parameters, None).float()  # (n,)
        self._statistics: Tensor | None = None

    def vectors(self) -> dict[str, Tensor]:
        """Return the shared state itself, (n,) each. It is checkpointed and sent to joining peers."""
        return {"parameters": self.parameters}

    def private(self) -> dict[str, Tensor]:
        """Return this peer's own state, which starts at zero. It is checkpointed, and never sent."""
        return {}

    def codec_of(self, fragment: int) -> BlockCodec | None:
        """Return the codec of a fragment's next round, if the method has a `codec`.

        It may depend on the shared state, but must be identical on every peer.
        """
        return self.codec

    def combine(self, proposals: Sequence[Tensor], weights: Sequence[float]) -> Tensor | None:
        """Combine the members' values of one chunk. None takes the run's `collective.aggregate`.

        Only the chunk's owner calls this, on the codec thread. The weights add up to 1.
        """
        return None

    def adjust_gradient(self, gradient: Tensor) -> None:  # noqa: B027 - optional
        """Change a local step's gradient (n,) in place, before clipping and the inner optimizer.

        It is on the model's device. Only daemons call this: a script takes its own steps.
        """

    def propose(self, fragment: int, gradient: Tensor) -> Tensor:
        """Return what to send for an outer gradient (size,), which must not be modified.

        The round may fail, so state such as error feedback must not change before `settle`.
        """
        return gradient

    def settle(self, fragment: int, proposal: Tensor) -> None:  # noqa: B027 - optional
        """Called once a proposal is known to be part of the shared state."""

    @abstractmethod
    def step(
        self, fragment: int, mean: Tensor, *, last: bool = False, rates: OuterRates | None = None
    ) -> None:
        """Apply the weighted mean of the proposals, (size,), to the shared state.

        Args:
          last: this is the run's final round.
          rates: chosen for this round; None takes those of the run file.
        Raises:
          NonFiniteError: the result is not finite, and nothing has changed.
        """

    def plain_rate(self, rates: OuterRates | None) -> float:
        """Return the rate without momentum that moves as far as the recipe's outer step; else 1."""
        return rates.rate / (1 - rates.momentum) if rates else 1.0

    @torch.no_grad()
    def descend(self, fragment: int, direction: Tensor, rate: float) -> None:
        """Subtract `rate * direction` from a fragment, or raise NonFiniteError and change nothing."""
        read = self.fragments.read
        self._update(
            fragment,
            (self.parameters,),
            lambda span: (read(self.parameters, fragment, span) - rate * direction[span],),
        )

    def shared_copy(self) -> Self:
        """Return a method with a copy of the shared state, and no private state yet."""
        like = self.parameters
        if self.spools_copies:  # the new vectors are placed like this one
            like = spool.offloaded(len(like), like.dtype, self.spool_folder)
        copied = type(self)(self._spec, self.fragments, like)
        copied._statistics = self._statistics
        for name, vector in copied.vectors().items():
            spool.copy_into(vector, self.vectors()[name])
        return copied

    def has_statistics(self, names: Collection[str], layout: FlatLayout) -> None:
        """These tensors are running statistics: they become the peers' mean, without rate or momentum."""
        self._statistics = torch.zeros_like(self.parameters, dtype=torch.bool)  # (n,)
        for piece in layout.pieces:
            self._statistics[piece.start : piece.end] = piece.name in names

    @torch.no_grad()
    def outer_gradient(
        self, local: Tensor, fragment: int, folder: Path | None = None, *, out: Tensor | None = None
    ) -> Tensor:
        """Return the outer parameters minus the local ones (n,), for one fragment: (size,).

        Without `out`, a large result is spooled in `folder`, if given. Raises NonFiniteError.
        """
        size = self.fragments.size(fragment)
        dtype = self.parameters.dtype
        gradient = spool.empty(size, dtype, folder) if out is None else out
        for span, own in self._local_blocks(local, fragment):
            spool.release(self._outer_gradient(local, own, fragment, span, gradient[span]))
        return gradient

    @torch.no_grad()
    def outer_gradient_since(
        self, local: Tensor, fragment: int, earlier: Tensor, *, out: Tensor
    ) -> Tensor:
        """Return the outer gradient minus an earlier one, which `out` may be. Raises NonFiniteError."""
        block = torch.empty(self.fragments.spans(fragment)[0].stop, dtype=self.parameters.dtype)
        for span, own in self._local_blocks(local, fragment):
            now = self._outer_gradient(local, own, fragment, span, block[: span.stop - span.start])
            torch.sub(now, earlier[span], out=out[span])
            spool.release(earlier[span])
            spool.release(out[span])
        return out

    def _local_blocks(self, local: Tensor, fragment: int) -> Iterator[tuple[slice, Tensor]]:
        spans = self.fragments.spans(fragment)
        blocks = on_host(self.fragments.read(local, fragment, span) for span in spans)
        return zip(spans, blocks, strict=True)

    def _start(self, local: Tensor, fragment: int, span: slice) -> Tensor:
        """Return a range of the outer parameters as the local model starts from it."""
        start = _as_held(local, self.fragments.read(self.parameters, fragment, span), span)
        self.fragments.release(self.parameters, fragment, span)
        return start

    def _outer_gradient(
        self, local: Tensor, own: Tensor, fragment: int, span: slice, out: Tensor
    ) -> Tensor:
        torch.sub(self._start(local, fragment, span), own, out=out)
        require_finite(out)
        advance()
        return out

    @torch.no_grad()
    def mix_into(
        self, local: Tensor, fragment: int, *, kept: float, since: Tensor | None = None
    ) -> None:
        """Set a fragment of the local parameters (n,) to `kept * local + (1 - kept) * outer`.

        Args:
          since: (size,), subtracted from the result.
        """
        for span in self.fragments.spans(fragment):
            mixed = send(self._start(local, fragment, span), local.device)
            if kept:
                mixed = mixed.lerp(self.fragments.read(local, fragment, span), kept)
            if since is not None:
                own = self.fragments.read(local, fragment, span)
                mixed = torch.sub(mixed, send(since[span], local.device).to(own.dtype), out=own)
                spool.release(since[span])
            self.fragments.scatter(mixed, fragment, local, span)
            advance()

    @torch.no_grad()
    def adopt(
        self,
        fragment: int,
        state: Mapping[str, Tensor],
        local: Tensor,
        *,
        counted: Tensor | None = None,
    ) -> None:
        """Replace a fragment's outer state by a member's.

        The local parameters (n,) move by as much as the outer ones, which preserves the outer gradient.

        Args:
          counted: an outer gradient of ours (size,) that the state already includes. It is removed from
            the next one.
        Raises:
          NonFiniteError: the result is not finite, and nothing has changed.
        """
        read = self.fragments.read
        vectors = self.vectors()

        def adopted(span: slice) -> Sequence[Tensor]:
            theirs = _as_held(local, state["parameters"][span], span)
            moved = theirs - self._start(local, fragment, span)
            if counted is not None:
                moved += counted[span]
                spool.release(counted[span])
            own = read(local, fragment, span) + moved.to(local.device)
            return own, *(state[name][span] for name in vectors)

        self._update(fragment, (local, *vectors.values()), adopted)

    def _update(
        self, fragment: int, vectors: Sequence[Tensor], compute: Callable[[slice], Sequence[Tensor]]
    ) -> None:
        """Replace a fragment of several vectors (n,), block by block, entirely or not at all.

        Blocks after the first are computed twice, to check them without keeping them.

        Args:
          compute: returns each vector's new values in a range, and reads only that range.
        Raises:
          NonFiniteError: nothing has changed.
        """
        spans = self.fragments.spans(fragment)
        for span in spans[1:]:
            for values in compute(span):
                require_finite(values)
                spool.release(values)
            for vector in vectors:
                self.fragments.release(vector, fragment, span)
            advance()
        first = compute(spans[0])
        require_finite(*first)
        self._write(fragment, vectors, lambda span: first if span == spans[0] else compute(span))

    def _write(
        self, fragment: int, vectors: Sequence[Tensor], compute: Callable[[slice], Sequence[Tensor]]
    ) -> None:
        """Like `_update`, for values that are known to be finite. They may be computed in place."""
        for span in self.fragments.spans(fragment):
            for values, vector in zip(compute(span), vectors, strict=True):
                self.fragments.scatter(values, fragment, vector, span)
                spool.release(values)
            advance()

    def state(self, fragment: int, *, copy: bool = True) -> dict[str, Tensor]:
        """Return what `adopt` takes. Without `copy`, it may share the live state's memory."""
        take = self.fragments.gather if copy else self.fragments.read
        return {name: take(vector, fragment) for name, vector in self.vectors().items()}


def _as_held(local: Tensor | MixedVector, values: Tensor, span: slice) -> Tensor:
    """Round a range like the local model, so that its outer gradient has only what it has trained.

    A model with 16-bit experts has one fragment.
    """
    return local.nearest(values, span) if isinstance(local, MixedVector) else values

"""How a mode gets a run's data, whether it is on this machine or fetched during training."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Protocol, TypeAlias, cast

from murmura.swarm.inputs.data.sequences import Row, RunText

if TYPE_CHECKING:
    from murmura.swarm.inputs.data.samples import Split

RunData: TypeAlias = "RunText | Split"
"""Text, or labelled images."""
Pairs: TypeAlias = Sequence[tuple[int, int]]


class DataSource(Protocol):
    """One node's supply of samples, by their positions in the run's order. For the event loop."""

    async def opened(self) -> RunData:
        """Wait until the data is verified. Raises DataError."""

    def expect(self, positions: Sequence[range], *, end: int) -> None:
        """Prepare these positions in this order, in place of earlier ones. The run stops near `end`."""

    def has(self, positions: Sequence[int]) -> bool:
        """Tell whether these positions can be read without blocking. Any thread may ask."""

    async def ready(self, positions: Sequence[int]) -> None:
        """Wait until `has` is true. It stays so until another call returns."""

    async def at_hand(self, pairs: Pairs) -> tuple[tuple[int, int], ...]:
        """Prepare pairs of positions that need no download, and return them."""

    async def rows_near(self, position: int) -> Sequence[Row]:
        """Fetch rows from a distant part of the data. Return none if that fails or no part is distant."""


class LocalSource:
    """Data that is read whole, so that no step waits for it."""

    def __init__(self, read: Callable[[], Awaitable[RunData]]) -> None:
        self._read = read

    async def opened(self) -> RunData:
        return await self._read()

    def expect(self, positions: Sequence[range], *, end: int) -> None:
        pass

    def has(self, positions: Sequence[int]) -> bool:
        return True

    async def ready(self, positions: Sequence[int]) -> None:
        pass

    async def at_hand(self, pairs: Pairs) -> tuple[tuple[int, int], ...]:
        return tuple(pairs)

    async def rows_near(self, position: int) -> Sequence[Row]:
        return ()


def as_text(data: RunData) -> RunText:
    """Narrow the type, for a run whose settings allow only text."""
    return cast("RunText", data)

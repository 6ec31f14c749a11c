"""The parameters of a whole model for an export, with only one layer's experts in memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

from torch import Tensor

from murmura.moe.huggingface.model import MATRICES, experts_path
from murmura.protocols.moe.uid import ExpertUID, Grid
from murmura.swarm.inputs.huggingface.causal_lm import PREFIX
from murmura.swarm.runtime.hosting.progress import advance


class StackedParameters(Mapping[str, Tensor]):
    """Stacks a layer's experts as the library does, when they are looked up.

    Args:
      load: returns an expert's parameters.
    """

    def __init__(
        self,
        trunk: Mapping[str, Tensor],
        grids: Sequence[Grid],
        load: Callable[[ExpertUID], Mapping[str, Tensor]],
    ) -> None:
        self._trunk = trunk
        self._load = load
        self._sources = {
            f"{PREFIX}{experts_path(layer)}.{matrix}": (grid, matrix)
            for layer, grid in enumerate(grids)
            for matrix in MATRICES
        }
        self._latest: dict[Grid, dict[str, Tensor]] = {}

    def __len__(self) -> int:
        return len(self._trunk) + len(self._sources)

    def __iter__(self) -> Iterator[str]:
        yield from self._trunk
        yield from self._sources

    def __getitem__(self, name: str) -> Tensor:
        if name not in self._sources:
            return self._trunk[name]
        grid, matrix = self._sources[name]
        if grid not in self._latest:
            self._latest.clear()
            self._latest[grid] = self._stack(grid)
        return self._latest[grid][matrix]

    def _stack(self, grid: Grid) -> dict[str, Tensor]:
        stacks: dict[str, Tensor] = {}
        for index, uid in enumerate(grid.uids()):
            for name, matrix in self._load(uid).items():
                if name not in stacks:
                    stacks[name] = matrix.new_empty(len(grid), *matrix.shape)
                stacks[name][index] = matrix
            advance()
        return stacks

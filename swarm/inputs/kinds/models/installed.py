"""Models from packages that every peer has installed.

Code never comes from the network. A run only names a kind, which is looked up in the entry-point
group `murmura.models` on each machine. Such an entry point is a `swarm.inputs.models.contract.BuildStage`,
or a `BuildInstalled` for a classifier.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib.metadata import entry_points
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.run.model import InstalledModelSpec
from murmura.swarm.inputs.kinds.models.base import ModelKind, UnknownModelError
from murmura.swarm.inputs.models.classifier_sizes import SampleShape
from murmura.swarm.inputs.models.cut import Cut

if TYPE_CHECKING:
    from torch import nn

    from murmura.swarm.inputs.models.contract import BuildStage, StageModule

ENTRY_POINT_GROUP: Final = "murmura.models"

BuildInstalled: TypeAlias = Callable[[InstalledModelSpec, SampleShape, int], "nn.Module"]


class InstalledKind(ModelKind[InstalledModelSpec]):
    def batch_bytes_min(self, batch: int) -> int:
        """Count one layer's output."""
        return batch * self.spec.context * self.spec.width * DTYPE_BYTES[self.spec.dtype]

    def build_stage(self, cut: Cut, seed: int) -> StageModule:
        build: BuildStage = self._load()
        return build(self.spec, cut, seed)

    def build_classifier(self, shape: SampleShape, seed: int) -> nn.Module:
        build: BuildInstalled = self._load()
        return build(self.spec, shape, seed)

    def _load(self) -> Any:
        for entry_point in entry_points(group=ENTRY_POINT_GROUP, name=self.spec.kind):
            return entry_point.load()
        raise UnknownModelError(
            f"the run needs the model {self.spec.kind!r}, which is not installed here; built in are"
            " byte-transformer, huggingface; install the package that offers it, then start again"
        )

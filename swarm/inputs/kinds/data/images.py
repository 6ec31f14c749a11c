"""The data kinds `images` and `digits`: labelled samples for classifiers."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from murmura.protocols.run import DigitsSpec, ImagesSpec, RunSpec
from murmura.swarm.inputs.data.digits import read_digits
from murmura.swarm.inputs.data.images import Images, read_images
from murmura.swarm.inputs.kinds.data.base import DataKind, Reading

if TYPE_CHECKING:
    from murmura.swarm.inputs.data.samples import Split


class ImagesKind(DataKind[ImagesSpec]):
    def open(self, run: RunSpec, reading: Reading) -> Split:
        path = Path(reading.path or self.spec.pattern).expanduser()
        return _split(read_images(path, sha256=self.spec.sha256), self.spec.held_out, run.seed)


class DigitsKind(DataKind[DigitsSpec]):
    def open(self, run: RunSpec, reading: Reading) -> Split:
        return _split(read_digits(), self.spec.held_out, run.seed)


def _split(images: Images, held_out: float, seed: int) -> Split:
    from murmura.swarm.inputs.data.samples import standardised  # loads torch

    return standardised(images, held_out=held_out, seed=seed)

"""`python -m benchmarks.generate.emulated FILE run ...`: a host of a third of a 32B model.

Its training passes are those of `benchmarks.home_pipeline.emulated`, and take no time once FILE exists.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final
from unittest import mock

from benchmarks.home_pipeline import emulated
from benchmarks.home_pipeline.model import LAYERS, STAGES, stage_seconds
from murmura.node.commands.cli import main

_TFLOPS: Final = 20

if __name__ == "__main__":
    hurry = Path(sys.argv.pop(1))
    seconds = stage_seconds(LAYERS // STAGES, is_last=False, tflops=_TFLOPS)
    mock.patch.object(
        emulated, "stage_seconds", side_effect=lambda *_, **__: 0 if hurry.exists() else seconds
    ).start()
    emulated.emulate(_TFLOPS)
    main()

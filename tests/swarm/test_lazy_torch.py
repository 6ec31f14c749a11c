"""A node is READY before torch is there: what the daemon imports at once must not load it."""

from __future__ import annotations

import subprocess
import sys

import pytest

from testkit.patience import PATIENCE_S

LIGHT = (
    "murmura.swarm.runtime.hosting.batching",
    "murmura.swarm.runtime.hosting.compute",
    "murmura.swarm.runtime.hosting.errors",
    "murmura.swarm.pipeline.transfer.shapes",
    "murmura.swarm.inputs.models.cut",
    "murmura.swarm.inputs.data.sequences",
    "murmura.swarm.runtime.hosting.schedule",
    "murmura.swarm.inputs.data.legacy.text",
    "murmura.swarm.runtime.state.fetch",
    "murmura.swarm.runtime.state.manifest",
    "murmura.swarm.runtime.hosting.threads",
)


@pytest.mark.process
@pytest.mark.smoke
def test_importing_the_light_modules_of_the_swarm_does_not_import_torch() -> None:
    program = f"import sys, {', '.join(LIGHT)}; sys.exit('torch' in sys.modules or 'numpy' in sys.modules)"
    assert (
        subprocess.run([sys.executable, "-c", program], check=False, timeout=PATIENCE_S).returncode
        == 0
    )

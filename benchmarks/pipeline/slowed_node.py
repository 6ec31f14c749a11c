"""`python -m benchmarks.pipeline.slowed_node SECONDS run ...`: a node whose stage takes so long for a microbatch, and no processor.

So each node has a machine to itself, as far as the others can tell, however few cores there are. A file `slower` in its state
folder makes it four times slower from then on.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.cli import main
from murmura.swarm.pipeline.stage.model import HostedStage

BACKWARD: Final = 2.0
"""Times a forward."""
SLOWER: Final = 4.0


def pretend(seconds: float, marker: Path) -> None:
    """Have every stage of this process wait for as long as it would compute.

    Args:
      seconds: both ways.
    """
    each_s = seconds / (1 + BACKWARD)
    shares = {"forward": 1.0, "backward": BACKWARD, "loss": 1 + BACKWARD}

    def waiting(method: Callable[..., Any], share: float) -> Callable[..., Any]:
        def compute(stage: HostedStage, x: Any, *others: Any, **options: Any) -> Any:
            microbatches = x.size(0) / stage.run.training.batch * stage.run.table.microbatches
            factor = SLOWER if marker.exists() else 1.0
            time.sleep(share * each_s * microbatches * factor)
            return method(stage, x, *others, **options)

        return compute

    for name, share in shares.items():
        setattr(HostedStage, name, waiting(getattr(HostedStage, name), share))


if __name__ == "__main__":
    wanted_s = float(sys.argv.pop(1))
    state_dir = Path(sys.argv[sys.argv.index("--state-dir") + 1])
    pretend(wanted_s, state_dir / "slower")
    main()

"""`murmura` without a fused attention kernel, as on a Mac."""

import sys
from typing import Final

COMMAND: Final = (sys.executable, "-m", "benchmarks.memory.math_kernel")

if __name__ == "__main__":
    from torch.nn.attention import SDPBackend, sdpa_kernel

    from murmura.node.commands.cli import main

    with sdpa_kernel(SDPBackend.MATH):  # it applies to all threads
        main()

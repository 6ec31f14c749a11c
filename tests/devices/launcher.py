"""`python -m tests.devices.launcher ...` is `murmura ...` on a machine with the simulated accelerator."""

import sys

import tests.devices.card  # noqa: F401
from murmura.node.cli.entry import run

sys.exit(run(sys.argv[1:]))

"""`python -m tests.devices.launcher ...` is `murmura ...` on a machine with the simulated accelerator.

If a file `fault` appears in the home directory, the card fails from the next step until the process ends.
"""

import sys
from pathlib import Path

from murmura.node.commands.cli.entry import run
from murmura.swarm.runtime.hosting.module import HostedModule
from tests.devices.simulated import state


def _apply(*arguments, apply=HostedModule.apply, **options):
    if (trigger := Path.home() / "fault").is_file():
        state.is_faulty = True
        trigger.unlink(missing_ok=True)
    return apply(*arguments, **options)


HostedModule.apply = _apply
sys.exit(run(sys.argv[1:]))

"""Only the process that forks the daemons imports this."""

import gc
import importlib
from contextlib import suppress

from murmura.protocols.errors import DataError
from testkit.preloaded import load_libraries

_MODULES = (
    "multiaddr.codecs.ip4",
    "murmura.node.commands.cli.commands.export",
    "murmura.node.commands.cli.commands.run",
    "murmura.node.daemon.assembly.daemon",
    "murmura.node.daemon.training.service",
    "murmura.swarm.collective.mode",
    "murmura.swarm.gossip.mode",
    "murmura.swarm.inputs.huggingface.opening",
    "murmura.swarm.pipeline.mode",
    "testkit.contract.launcher",
    "testkit.processes.forked",
)

for _name in _MODULES:
    importlib.import_module(_name)
with suppress(DataError):  # most daemons need no extra
    load_libraries()
gc.freeze()  # a daemon's collections would otherwise visit, and so copy, all these objects

"""`murmura` on a machine that is slow or hangs while a file in its home directory says so."""

import sys
import time
from pathlib import Path

from torch import nn

from murmura.node.commands.cli.entry import run
from murmura.swarm.runtime.hosting import progress

_advance = progress.advance


def _compute_slowly(module, inputs):
    while (Path.home() / "hung").exists():
        time.sleep(0.1)
    if isinstance(module, nn.Linear) and (Path.home() / "slow").exists():
        time.sleep(0.2)


def _write_slowly():
    """Each byte of the file delays one chunk."""
    _advance()
    if (path := Path.home() / "slow-disk").exists() and (left := path.read_bytes()):
        path.write_bytes(left[1:])
        time.sleep(1.0)


nn.modules.module.register_module_forward_pre_hook(_compute_slowly)
for _name, _module in list(sys.modules.items()):
    if _name.startswith("murmura.") and vars(_module).get("advance") is _advance:
        _module.advance = _write_slowly
sys.exit(run(sys.argv[1:]))

"""`murmura` on a device that fails while a file in its home directory says so."""

import sys
from pathlib import Path

from torch import nn

from murmura.node.commands.cli.entry import run


def _fail(module, inputs):
    if (Path.home() / "broken").exists():
        raise RuntimeError("the device has failed")


nn.modules.module.register_module_forward_pre_hook(_fail)
sys.exit(run(sys.argv[1:]))

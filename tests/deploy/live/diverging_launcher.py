"""`murmura` with a training loss that explodes after the first step."""

import sys

import pytest

from murmura.node.commands.cli.entry import run
from testkit.node.losses import EXPLODED, inject_loss

inject_loss(pytest.MonkeyPatch(), EXPLODED)
sys.exit(run(sys.argv[1:]))

"""The name `examples` cannot be imported: libp2p installs its own."""

import runpy
from types import SimpleNamespace

from testkit.node.processes import REPOSITORY


def example(name):
    """Return an example's names, without running its main part."""
    return SimpleNamespace(**runpy.run_path(str(REPOSITORY / "examples" / f"{name}.py")))

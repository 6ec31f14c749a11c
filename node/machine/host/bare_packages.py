"""Imports submodules of a large library without running its package initializers.

Importing `a.b.c` runs `a/__init__.py` and `a/b/__init__.py`, which in large libraries load
everything. A bare package is an empty module whose path is the real directory, so its submodules
load unchanged and only its `__init__` is skipped. Nothing is stubbed: a submodule that needs a name
from that `__init__` fails at import with an error that names it.
"""

from __future__ import annotations

import importlib.util
import sys
import types
from pathlib import Path


def make_bare(*names: str) -> None:
    """Install bare packages, parents before children. Raises ImportError when one is imported already or missing."""
    for name in names:
        if name in sys.modules:
            raise ImportError(f"{name} has been imported before it was made bare", name=name)
        package = types.ModuleType(name)
        package.__path__ = [str(_folder(name))]
        sys.modules[name] = package


def _folder(name: str) -> Path:
    parent, _, last = name.rpartition(".")
    if parent:
        folder = Path(sys.modules[parent].__path__[0]) / last
        if not folder.is_dir():
            raise ImportError(f"{parent} has no package {last}", name=name)
        return folder
    spec = importlib.util.find_spec(name)
    if spec is None or not spec.submodule_search_locations:
        raise ImportError(f"{name} is not installed", name=name)
    return Path(next(iter(spec.submodule_search_locations)))

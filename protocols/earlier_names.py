"""Import aliases for the module names of earlier releases.

`node`, `swarm`, `moe` and `protocols` used to be top-level packages, and some of their modules have
moved. An alias is the same module object as its target, so classes and registries exist only once.

This module resolves names below a package that is already an alias. `murmura._import_hook` decides
whether a top-level name is ours at all. Nothing in the project itself uses an earlier name.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Sequence
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Final, cast

_PREFIX: Final = "murmura."

MOVED: Final = {
    "node.checkpoint_export": "node.run.checkpoint_export",
    "node.config": "node.host.config",
    "node.embedded": "node.script.join",
    "node.experts": "node.script.experts",
    "node.local": "node.control.local",
    "node.optimizer": "node.script.optimizer",
    "node.runfile": "node.run.file",
    "protocols.experts": "protocols.moe",
    "protocols.experts.epoch": "protocols.moe.generation",
    "protocols.experts.spec": "protocols.moe.settings",
    "protocols.ledger": "protocols.pipeline",
    "protocols.ledger.epoch": "protocols.pipeline.term",
    "protocols.public": "protocols.run.public",
    "protocols.run.pipeline": "protocols.pipeline.settings",
    "swarm.endpoints": "swarm.calls.endpoints",
    "swarm.gossip.own_model": "swarm.whole_model.own_model",
    "swarm.schedule": "swarm.hosting.schedule",
}
"""Earlier name -> present name below `murmura`, for modules and whole packages."""


def present_name(name: str) -> str | None:
    """Return the name below `murmura` of a module that has moved, or None if it has not."""
    moved, rest = name, ""
    while moved:
        if moved in MOVED:
            return MOVED[moved] + rest
        moved, _, last = moved.rpartition(".")
        rest = f".{last}{rest}"
    return None


def alias_spec(name: str) -> ModuleSpec | None:
    """Return a spec that imports one of our modules by its earlier name, or None if none had it."""
    target = importlib.util.find_spec(_PREFIX + (present_name(name) or name))
    if target is None:
        return None
    spec = ModuleSpec(name, _AliasLoader(target), origin=target.origin)
    spec.submodule_search_locations = target.submodule_search_locations
    return spec


def redirect(package: str) -> None:
    """Make a package an alias if it is being imported by its directory name, as in a checkout."""
    if not package.startswith(_PREFIX):
        sys.modules[package] = importlib.import_module(_PREFIX + package)


class _AliasLoader(Loader):
    def __init__(self, target: ModuleSpec) -> None:
        self._target = target

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return importlib.import_module(self._target.name)

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._target  # the import system has replaced it with the alias's

    def get_code(self, fullname: str) -> CodeType | None:
        """Support `python -m node.cli`."""
        return cast("InspectLoader", self._target.loader).get_code(self._target.name)


class _SubmoduleFinder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        parent = fullname.rpartition(".")[0]
        real_name = getattr(sys.modules.get(parent), "__name__", None)
        is_alias = real_name == _PREFIX + (present_name(parent) or parent)
        return alias_spec(fullname) if is_alias else None


# Ahead of the path finder, which would load the files of an aliased package a second time.
sys.meta_path.insert(0, _SubmoduleFinder())

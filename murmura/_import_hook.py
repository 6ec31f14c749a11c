"""Serve `node`, `swarm`, `moe` and `protocols` as aliases of `murmura.*` when nothing else has the name.

The finder comes last, so a user's own `moe.py` or `moe/` directory always wins.

The wheel installs this file as the top-level `_murmura_import_hook`, and `murmura.pth` imports it
whenever the interpreter starts. It must therefore import nothing but `sys` until an alias is needed.
"""

import sys

TYPE_CHECKING = False  # importing `typing` would slow down every Python program
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec

_PACKAGES = ("node", "swarm", "moe", "protocols")


class _FallbackFinder:
    def find_spec(
        self, fullname: str, path: object = None, target: object = None
    ) -> "ModuleSpec | None":
        parent = fullname.rpartition(".")[0]
        # Python takes any directory named `node` for a namespace package, even a state directory.
        # That must not hide `node.cli`.
        in_namespace = parent in _PACKAGES and not getattr(sys.modules.get(parent), "__file__", "")
        if fullname not in _PACKAGES and not in_namespace:
            return None
        from murmura.protocols.earlier_names import alias_spec

        return alias_spec(fullname)


sys.meta_path.append(_FallbackFinder())

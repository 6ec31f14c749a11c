"""The Python API reference: one autodoc directive per public name."""

from __future__ import annotations

import inspect
from collections.abc import Iterator

import murmura

_NOT_CONSTRUCTED = ("Attachment", "RunSpec", "Swarm")
"""Classes that only functions return, so their constructors' arguments are not shown."""


def page() -> Iterator[str]:
    # `__all__` omits TrainerCallback, which needs an extra.
    for name in sorted([*murmura.__all__, "TrainerCallback"], key=str.lower):
        value = getattr(murmura, name)
        if not inspect.isclass(value):
            yield _rst(f"autofunction:: murmura.{name}")
        elif value.__name__ == name:
            signature = "()" if name in _NOT_CONSTRUCTED else ""
            yield _rst(f"autoclass:: murmura.{name}{signature}\n   :members:")
        else:  # autodoc would only say "alias of"
            table = value.__name__.removesuffix("Spec").lower()
            yield (
                f"```{{py:class}} murmura.{name}(**settings)\n"
                f"An averaging strategy. It takes the keys of [`[{table}]`](run-file.md#{table}).\n```"
            )


def _rst(directive: str) -> str:
    return f"```{{eval-rst}}\n.. {directive}\n```"

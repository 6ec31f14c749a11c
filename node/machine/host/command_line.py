"""Keeps secrets out of the process list, which every local user can read.

A process overwrites those in its own arguments. One that restarts passes them in its environment,
which only its user can read, and leaves the variables' names in their place.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Final

_CODE: Final = re.compile(r"murmura(-relay)?1[0-9A-Za-z]{16}")
"""An invite or a relay's token. Their own modules would slow down the start of every command."""
_API_KEY: Final = "--api-key"
_VARIABLE: Final = "_MURMURA_ARGUMENT_"


def secret_positions(words: Sequence[str]) -> list[int]:
    """Return the indices of the arguments that contain a secret."""
    return [
        index
        for index, (before, word) in enumerate(zip(("", *words), words, strict=False))
        if _CODE.search(word) or before == _API_KEY or word.startswith(f"{_API_KEY}=")
    ]


def concealed(words: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return the arguments without their secrets, and the variables that hold those."""
    names = {index: f"{_VARIABLE}{index}" for index in secret_positions(words)}
    variables = {name: words[index] for index, name in names.items()}
    return [names.get(index, word) for index, word in enumerate(words)], variables


def revealed(words: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Undo `concealed`."""
    return [environ.get(word, word) if word.startswith(_VARIABLE) else word for word in words]


def erase_secrets() -> None:
    """Overwrite the secrets in the arguments that `ps` shows. `sys.argv` is a copy, and keeps them."""
    positions = secret_positions(sys.orig_argv)
    if not positions or sys.platform not in ("linux", "darwin"):
        return
    import ctypes

    address = _first_argument()
    for index, word in enumerate(sys.orig_argv):
        stored = ctypes.string_at(address)
        if index and stored != os.fsencode(word):  # erased before, or the program has set a title
            return
        if index in positions:
            ctypes.memset(address, ord("*"), len(stored))
        address += len(stored) + 1


def _first_argument() -> int:
    """Return the address of the C string `argv[0]`, which the other arguments follow."""
    import ctypes

    libc = ctypes.CDLL(None)
    if hasattr(libc, "_NSGetArgv"):  # macOS
        libc._NSGetArgv.restype = ctypes.POINTER(ctypes.POINTER(ctypes.c_size_t))
        return int(libc._NSGetArgv()[0][0])
    return ctypes.c_size_t.in_dll(libc, "program_invocation_name").value

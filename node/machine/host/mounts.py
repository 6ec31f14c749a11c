"""Make directories reachable for a user who may not enter their parents, as systemd does for a unit."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

_CLONE_NEWNS: Final = 0x20000
_O_PATH: Final = 0o10000000
_MS_BIND: Final = 0x1000
_MS_REC: Final = 0x4000
_MS_SLAVE: Final = 0x80000
_MNT_DETACH: Final = 2


@contextmanager
def revealed(closed: Collection[Path], wanted: Collection[Path]) -> Iterator[None]:
    """Cover each closed directory with one that holds only the wanted directories below it.

    The mounts exist only for this thread and those that it starts. Needs Linux and root. Raises OSError.
    """
    with ExitStack() as stack:
        if closed:
            _call("unshare", _CLONE_NEWNS)
            _mount("none", Path("/"), "", _MS_REC | _MS_SLAVE)
        for top in closed:
            with ExitStack() as opened:
                sources = {}
                for path in sorted(path for path in wanted if top in path.parents):
                    if not any(parent in sources for parent in path.parents):
                        sources[path] = os.open(path, _O_PATH | os.O_DIRECTORY)
                        opened.callback(os.close, sources[path])
                        if Path(f"/proc/self/fd/{sources[path]}").readlink() != path:
                            raise OSError(0, f"{path} was replaced by a link")
                _mount("tmpfs", top, "tmpfs", 0, "mode=755")
                stack.callback(_call, "umount2", os.fsencode(top), _MNT_DETACH)
                umask = os.umask(0o022)
                opened.callback(os.umask, umask)
                for path, source in sources.items():
                    path.mkdir(parents=True)
                    _mount(f"/proc/self/fd/{source}", path, "", _MS_BIND | _MS_REC)
        yield


def _mount(source: str, target: Path, kind: str, flags: int, options: str = "") -> None:
    names = os.fsencode(source), os.fsencode(target), kind.encode()
    _call("mount", *names, ctypes.c_ulong(flags), options.encode())


def _call(function: str, *arguments: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

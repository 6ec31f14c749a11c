"""Let root work in the state directory of a node that runs as another user.

That user controls every name in the directory. So root takes on the user's IDs: new files then
belong to the user, and a symbolic link leads nowhere that the user could not go.
"""

from __future__ import annotations

import os
import pwd
import stat
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.node.errors import PermissionRefusedError
from murmura.swarm.runtime.system.calls import as_user, can_switch_user

_LINKS_MAX: Final = 40


@dataclass(frozen=True, slots=True)
class NodeUser:
    """The owner of a state directory, which is named without symbolic links."""

    uid: int
    gid: int
    state_dir: Path

    @contextmanager
    def acting(self) -> Iterator[None]:
        """Act as this user, with access to the state directory and installation. Raises NodeError.

        systemd keeps a dynamic user's state in /var/lib/private, which only root may enter.
        """
        from murmura.node.machine.host.mounts import revealed

        code = (sys.prefix, sys.base_prefix, str(Path(__file__).resolve().parents[3]), *sys.path)
        wanted = {Path(place).resolve() for place in code if place and os.path.isdir(place)}
        wanted.add(self.state_dir)
        with self.ids():
            closed = {top for path in wanted if (top := _first_closed(path))}
        with ExitStack() as stack:
            try:
                stack.enter_context(revealed(closed, wanted))
            except OSError as error:
                raise PermissionRefusedError(
                    f"the node's user (uid {self.uid}) may not enter {min(closed)},"
                    f" and a private mount failed: {error.strerror}",
                    "run this command as root with the capability CAP_SYS_ADMIN",
                ) from error
            stack.enter_context(self.ids())
            yield

    def ids(self) -> AbstractContextManager[None]:
        """Take on the user's IDs."""
        gid = self.gid or self.uid
        joined = []
        with suppress(KeyError):  # a dynamic user has no entry while its unit is stopped
            entry = pwd.getpwuid(self.uid)
            gid = entry.pw_gid
            joined = os.getgrouplist(entry.pw_name, entry.pw_gid)
        return as_user(self.uid, gid, joined)

    def owns(self, path: Path) -> bool:
        return owner_of(path) == self.uid


def node_user(state_dir: Path) -> NodeUser | None:
    """Return the user as whom root must act, or None if the caller can act as itself.

    Raises:
      PermissionRefusedError: the caller is neither root nor allowed into the directory.
    """
    if os.geteuid() != 0:
        try:
            os.close(os.open(state_dir, os.O_RDONLY | os.O_DIRECTORY))
        except PermissionError as error:
            if owner_of(state_dir) != os.geteuid():
                raise refusal(state_dir) from error
        except OSError:
            pass  # the command explains it
        return None
    real = followed(state_dir)
    try:
        info = real.lstat()
    except OSError:
        return None
    if info.st_uid and not can_switch_user():
        raise PermissionRefusedError(
            f"{state_dir} belongs to another user, as whom root can act only on Linux",
            f"run this command with `sudo -u '#{info.st_uid}'`",
        )
    return NodeUser(info.st_uid, info.st_gid, real) if info.st_uid else None


def refusal(what: object) -> PermissionRefusedError:
    return PermissionRefusedError(
        f"{what} belongs to another user", "only the node's own user and root can control it"
    )


def owner_of(path: Path) -> int | None:
    try:
        return path.stat().st_uid
    except OSError:
        return None


def followed(path: Path) -> Path:
    """Resolve a path for root. Another user's link may only lead to that user's own files.

    Raises:
      PermissionRefusedError: a link leads elsewhere.
    """
    real = Path("/")
    rest = list(path.absolute().parts[1:])
    links: list[tuple[Path, int]] = []
    while rest and len(links) <= _LINKS_MAX:
        name = rest.pop(0)
        real = real.parent if name == ".." else real / name
        with suppress(OSError):
            if stat.S_ISLNK((info := real.lstat()).st_mode):
                links.append((real, info.st_uid))
                rest[:0] = (real.parent / real.readlink()).parts[1:]
                real = Path("/")
    if rest:
        raise PermissionRefusedError(f"{path} has too many levels of symbolic links")
    owner = next(uid for place in (real, *real.parents) if (uid := owner_of(place)) is not None)
    for link, uid in links:
        if uid not in (0, owner):
            raise PermissionRefusedError(
                f"{link} is a symbolic link of another user (uid {uid}), which root does not follow",
                "name the directory that it leads to, if you mean that",
            )
    return real


@contextmanager
def as_root() -> Iterator[None]:
    """Regain root's rights for a moment. Needs `is_root()`."""
    uid = os.geteuid()
    os.seteuid(0)
    try:
        yield
    finally:
        os.seteuid(uid)


def _first_closed(path: Path) -> Path | None:
    return next((up for up in reversed(path.parents) if not os.access(up, os.X_OK)), None)

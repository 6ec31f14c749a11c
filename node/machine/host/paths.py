"""A node's file locations: systemd's directories when it runs as a unit, otherwise XDG's.

state_dir/identity.key       Ed25519 identity, 0600
state_dir/lock               held by the running daemon
state_dir/ports.msgpack      automatically chosen ports, reused on the next start
state_dir/outer-port         the port that the router forwards, asked for again on the next start
state_dir/last-run.msgpack   the node's last run, and how it was specified
state_dir/socket             the control socket's location, for commands given another one or none
state_dir/runs/<run id>/     run.msgpack (canonical bytes), key (private runs), peers.msgpack
                             (recently responsive peers), and the training services' state
runtime_dir/control.sock     the control socket, 0600

The runtime directory is inside the state directory unless systemd or the user sets it, because
$XDG_RUNTIME_DIR is removed at logout, and a daemon under nohup or tmux outlives that.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.node.errors import ConfigError, PermissionRefusedError, file_error
from murmura.protocols.ids import RunID
from murmura.swarm.runtime.system.calls import SOCKET_PATH_BYTES_MAX

APPLICATION: Final = "murmura"
ENV_P2PD: Final = "MURMURA_P2PD"
"""Names another build of p2pd. It is no setting, because commands without a node use it too."""
SHORT_FOLDER: Final = "/tmp"
SOCKET_NAME_BYTES_MAX: Final = 31
"""The longest socket name in the runtime directory: `/dht-p2pclient-<11 characters>.sock`."""
REPORT_SUFFIX: Final = ".report"
"""Of the notes beside a generated run file."""
KEPT_RUN: Final = "run.msgpack"
_SYSTEM_CONFIG: Final = Path("/etc") / APPLICATION / "config.toml"


@dataclass(frozen=True, slots=True)
class Paths:
    """The directories of one node. Only `prepare` creates them."""

    state_dir: Path
    runtime_dir: Path
    named_run: RunID | None = None
    """The run that a command has named. A daemon in another run then counts as not running."""

    @property
    def identity(self) -> Path:
        return self.state_dir / "identity.key"

    @property
    def lock(self) -> Path:
        return self.state_dir / "lock"

    @property
    def log(self) -> Path:
        """The log of a node that runs in a terminal."""
        return self.state_dir / "node.log"

    @property
    def ports(self) -> Path:
        return self.state_dir / "ports.msgpack"

    @property
    def outer_port(self) -> Path:
        return self.state_dir / "outer-port"

    @property
    def last_run(self) -> Path:
        return self.state_dir / "last-run.msgpack"

    @property
    def socket(self) -> Path:
        return self.runtime_dir / "control.sock"

    @property
    def socket_note(self) -> Path:
        return self.state_dir / "socket"

    @property
    def generated_runs(self) -> Path:
        """The run files that `murmura run TEXT` writes."""
        return self.state_dir / "texts"

    def run_dir(self, run: RunID) -> Path:
        return self.state_dir / "runs" / str(run)

    def kept_run(self, run: RunID) -> Path:
        """The stored copy of the run, which is accepted wherever a run file is."""
        return self.run_dir(run) / KEPT_RUN

    def prepare(self) -> None:
        """Create both directories, 0700. Raises ConfigError or PermissionRefusedError with a hint."""
        if len(os.fsencode(self.socket)) > SOCKET_PATH_BYTES_MAX:
            raise ConfigError(
                f"the control socket's path {self.socket} is longer than {SOCKET_PATH_BYTES_MAX} bytes",
                "choose a shorter path with MURMURA_RUNTIME_DIR or `murmura run --runtime-dir DIR`",
            )
        make_private_dir(self.state_dir, "--state-dir")
        make_private_dir(self.runtime_dir, "--runtime-dir")


def make_private_dir(path: Path, flag: str = "--state-dir") -> None:
    """Make `path` (and its parents) and check that it is ours, writable, and closed to others."""
    hint = f"take ownership (chown, chmod 700) or choose another directory with {flag}"
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        info = path.stat()
    except FileExistsError as error:
        raise ConfigError(f"{path} is a file, but must be a directory", hint) from error
    except OSError as error:
        raise file_error(error, f"cannot create {path}", hint) from error
    if info.st_uid != os.geteuid():
        raise PermissionRefusedError(f"{path} belongs to another user (uid {info.st_uid})", hint)
    if not os.access(path, os.W_OK | os.X_OK):
        raise PermissionRefusedError(f"cannot write in {path}", hint)
    if stat.S_IMODE(info.st_mode) & 0o022:
        # A directory that others write to, such as /tmp, is shared: restricting it would break them.
        raise PermissionRefusedError(f"{path} can be written by other users", hint)
    if stat.S_IMODE(info.st_mode) & 0o077:
        # The directory is ours, so restrict it instead of asking the user to.
        path.chmod(0o700)


def default_state_dir(environ: Mapping[str, str]) -> Path:
    """`$STATE_DIRECTORY` of a systemd unit, else `$XDG_STATE_HOME/murmura`."""
    if unit := environ.get("STATE_DIRECTORY"):
        return Path(unit.split(":")[0])
    return _xdg(environ, "XDG_STATE_HOME", ".local/state") / APPLICATION


def default_runtime_dir(
    environ: Mapping[str, str], state_dir: Path, *, state_dir_chosen: bool
) -> Path:
    """`$RUNTIME_DIRECTORY`, else a subdirectory of the state directory.

    Two nodes of one user thus never share a socket. `$XDG_RUNTIME_DIR`, which is removed at logout,
    is used only if the default state directory's path is too long for a socket.
    """
    if unit := environ.get("RUNTIME_DIRECTORY"):
        return Path(unit.split(":")[0])
    beside = state_dir / "run"
    is_short = len(os.fsencode(beside)) + SOCKET_NAME_BYTES_MAX <= SOCKET_PATH_BYTES_MAX
    if state_dir_chosen or is_short or not _names_folder(environ, "XDG_RUNTIME_DIR"):
        return beside
    return _session_dir(environ)


def temporary_root(name_bytes: int) -> str:
    """Return $TMPDIR, or /tmp if a socket's path of `name_bytes` more would be too long, as on macOS."""
    usual = tempfile.gettempdir()
    return usual if len(os.fsencode(usual)) + name_bytes <= SOCKET_PATH_BYTES_MAX else SHORT_FOLDER


def sockets_of(paths: Paths, environ: Mapping[str, str]) -> Iterator[Path]:
    """Yield the possible control socket paths for this state directory, most likely first.

    The path differs if the daemon's environment differs from the command's, or if the daemon is
    from a release that used `$XDG_RUNTIME_DIR`.
    """
    yield paths.socket
    with suppress(OSError):
        yield Path(os.fsdecode(paths.socket_note.read_bytes()))
    with suppress(ConfigError):
        if _names_folder(environ, "XDG_RUNTIME_DIR") and paths.state_dir == default_state_dir(
            environ
        ):
            yield _session_dir(environ) / paths.socket.name


def _session_dir(environ: Mapping[str, str]) -> Path:
    return Path(environ["XDG_RUNTIME_DIR"]) / APPLICATION


def config_home(environ: Mapping[str, str]) -> Path:
    return _xdg(environ, "XDG_CONFIG_HOME", ".config")


def default_config_file(environ: Mapping[str, str]) -> Path:
    """The user's settings file, or the system-wide one if the user has none or has no home.

    A system-wide file that the user cannot read belongs to the system service.
    """
    if not (_names_folder(environ, "XDG_CONFIG_HOME") or _names_folder(environ, "HOME")):
        return _SYSTEM_CONFIG
    own = config_home(environ) / APPLICATION / "config.toml"
    return _SYSTEM_CONFIG if not own.exists() and os.access(_SYSTEM_CONFIG, os.R_OK) else own


def _names_folder(environ: Mapping[str, str], name: str) -> bool:
    return environ.get(name, "").startswith("/")


def _xdg(environ: Mapping[str, str], name: str, fallback: str) -> Path:
    """Relative values are invalid by the XDG specification and are ignored."""
    if _names_folder(environ, name):
        return Path(environ[name])
    if not _names_folder(environ, "HOME"):
        raise ConfigError(
            f"neither {name} nor HOME names a directory",
            "set one of them, or choose a directory with MURMURA_STATE_DIR or `murmura run --state-dir DIR`",
        )
    return Path(environ["HOME"]) / fallback

"""Run root's command as the node's user, and carry the files that root names across."""

from __future__ import annotations

import errno
import io
import os
import secrets
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.errors import ConfigError, NodeError, PermissionRefusedError, file_error
from murmura.node.machine.host.config import settings_pinned
from murmura.node.machine.host.node_user import NodeUser, followed, owner_of
from murmura.node.machine.host.paths import default_state_dir
from murmura.node.stored.exports.destination import exported_run, occupation
from murmura.node.stored.history.model_card import credits_file
from murmura.node.stored.replacing import FORCE_HINT, users_files
from murmura.protocols.ids import RunID
from murmura.swarm.results.export.huggingface.seals import MODELFILE_SUFFIX
from murmura.swarm.runtime.system.calls import flush

_INPUTS: Final = ("key", "restore", "data", "run_file")
"""Parameters that name something to read. The user gets a copy if it cannot read the original."""
_HOME_VARIABLES: Final = ("XDG_STATE_HOME", "XDG_CONFIG_HOME", "XDG_CACHE_HOME", "TMPDIR")


def run_as(
    user: NodeUser,
    node: ChosenNode,
    command: Callable[..., Any],
    params: dict[str, Any],
    *,
    signs: bool = False,
) -> Any:
    """Call a command as `user`. Its parameter `path`, if it has one, names an export.

    Args:
      signs: the command may use root's own owner keys.
    """
    paths = replace(node, run=None).paths()
    file = node.config_file
    if paths.runtime_dir.parent != paths.state_dir:
        node = replace(node, runtime_dir=str(paths.runtime_dir))
    params = params | {"node": replace(node, state_dir=str(user.state_dir))}
    with ExitStack() as stack:
        stack.enter_context(settings_pinned(Path(file) if file else None))
        home = stack.enter_context(_private_folder(user))
        if signs:
            _lend_owner_keys(user, home)
        for name in _INPUTS:
            if params.get(name):
                params[name] = type(params[name])(_lent(user, params[name], home / name))
        _check_readable(user, params.get("folders", ()))
        stack.enter_context(_home_at(home))
        if params.get("path"):
            return _export(user, command, params)
        with user.acting():
            return command(**params)


@contextmanager
def _private_folder(user: NodeUser) -> Iterator[Path]:
    """Yield a directory of the user's that its other processes cannot reach."""
    with tempfile.TemporaryDirectory(prefix="murmura-") as outer, ExitStack() as stack:
        (inner := Path(outer, "home").resolve()).mkdir(mode=0o700)
        os.chown(inner, user.uid, -1)
        yield Path(f"/proc/self/fd/{_open_folder(stack, inner)}")


@contextmanager
def _home_at(home: Path) -> Iterator[None]:
    before = dict(os.environ)
    for name in _HOME_VARIABLES:
        os.environ.pop(name, None)
    os.environ["HOME"] = str(home)
    tempfile.tempdir = None
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


def _lend_owner_keys(user: NodeUser, home: Path) -> None:
    """`murmura new`, run as root, keeps the owner key in root's own state directory."""
    with suppress(ConfigError):
        own = followed(default_state_dir(os.environ))
        if owner_of(own) == 0:
            lent = default_state_dir({"HOME": str(home)})
            with user.ids():
                lent.mkdir(parents=True)
            for key in own.glob("owner*.key"):
                _copy(user, key, lent / key.name)


def _lent(user: NodeUser, named: str | Path, folder: Path) -> Path | str:
    if not os.path.lexists(path := Path(named).expanduser()):
        return named
    real = followed(path)
    with user.ids():
        if os.access(real, os.R_OK):
            return real
        folder.mkdir()
    _copy(user, real, folder / path.absolute().name)
    return folder / path.absolute().name


def _copy(user: NodeUser, source: Path, target: Path) -> None:
    try:
        if source.is_dir():
            shutil.copytree(source, target, symlinks=True)
        else:
            shutil.copy(source, target, follow_symlinks=False)
        for path in (target, *target.rglob("*")):
            os.chown(path, user.uid, -1, follow_symlinks=False)
    except OSError as error:
        raise file_error(error, f"cannot copy {source}", missing=ConfigError) from error


def _check_readable(user: NodeUser, folders: tuple[Path, ...]) -> None:
    with user.ids():
        closed = [folder for folder in folders if not os.access(folder.absolute(), os.R_OK)]
    if closed:
        raise PermissionRefusedError(
            f"the node's user (uid {user.uid}) cannot read {closed[0]}",
            "pass a copy that belongs to that user",
        )


def _export(user: NodeUser, command: Callable[..., Any], params: dict[str, Any]) -> Any:
    """Export into the state directory, the only place that a sandboxed daemon can write, then copy."""
    named: Path = params["path"]
    target = followed(named)
    if not target.parent.is_dir():
        raise NodeError(f"the directory {target.parent} does not exist")
    if target.is_dir() and any(target.iterdir()):
        raise NodeError(f"{named} is not empty", "name a new directory")
    scratch = user.state_dir / f"export-{secrets.token_hex(4)}"
    staged = scratch / target.name
    printed = io.StringIO()
    with ExitStack() as stack:
        parent = _open_folder(stack, target.parent)
        state = Path(f"/proc/self/fd/{_open_folder(stack, user.state_dir)}")
        try:
            with user.acting(), redirect_stdout(printed):
                scratch.mkdir(mode=0o700)
                result = command(**params | {"path": staged})
                made = _open_export(stack, scratch, target.name)
                run = exported_run(staged)
            if not params.get("force"):
                _check_replaceable(target, run)
            _deliver(stack, made, parent, target.name)
        except OSError as error:
            raise file_error(error, f"cannot export to {named}") from error
        finally:
            with user.ids():
                shutil.rmtree(state / scratch.name, ignore_errors=True)
    click.echo(printed.getvalue().replace(str(staged), str(named.absolute())), nl=False)
    return result


def _check_replaceable(target: Path, run: RunID | None) -> None:
    """Root renames and copies nothing in a directory that may be another user's, so it refuses."""
    if problem := occupation(target, [run] if run else []):
        raise ConfigError(problem, FORCE_HINT)
    if file := next(users_files(target), None):
        raise ConfigError(f"{file} is not as an export wrote it", FORCE_HINT)


def _open_export(stack: ExitStack, scratch: Path, name: str) -> dict[Path, int]:
    """Open the export's files, by their relative paths. Nothing else that the user put there counts."""
    top = _open_folder(stack, scratch)
    if stat.S_ISDIR(os.lstat(name, dir_fd=top).st_mode):
        folder = _open_folder(stack, Path(name), top)
        return {Path(name, file): _open_file(stack, file, folder) for file in os.listdir(folder)}
    beside = (credits_file(Path(name)), Path(name).with_suffix(MODELFILE_SUFFIX))
    side_files = {file.name for file in beside}.intersection(os.listdir(top))
    return {Path(file): _open_file(stack, file, top) for file in (name, *side_files)}


def _deliver(stack: ExitStack, files: dict[Path, int], parent: int, name: str) -> None:
    """Copy as root. In another user's directory, the copies belong to that user."""
    folder = parent
    owner = os.fstat(parent).st_uid
    if Path(name) not in files:
        with suppress(FileExistsError):
            os.mkdir(name, dir_fd=parent)
        folder = _open_folder(stack, Path(name), parent)
        if os.listdir(folder):
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY))
        if owner:
            os.fchown(folder, owner, -1)
    for path, source in files.items():
        draft = f".{secrets.token_hex(8)}.part"
        try:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            with open(os.open(draft, flags, 0o666, dir_fd=folder), "wb") as copy:
                with open(source, "rb", closefd=False) as original:
                    shutil.copyfileobj(original, copy)
                copy.flush()
                if owner:
                    os.fchown(copy.fileno(), owner, -1)
                flush(copy.fileno())
            os.replace(draft, path.name, src_dir_fd=folder, dst_dir_fd=folder)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(draft, dir_fd=folder)


def _open_folder(stack: ExitStack, path: Path, within: int | None = None) -> int:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=within)
    stack.callback(os.close, descriptor)
    if within is None and Path(f"/proc/self/fd/{descriptor}").readlink() != path:
        raise PermissionRefusedError(f"{path} was replaced by a symbolic link")
    return descriptor


def _open_file(stack: ExitStack, name: str, within: int) -> int:
    descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=within)
    stack.callback(os.close, descriptor)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        raise NodeError(f"{name!a} in the export is not a regular file")
    return descriptor

"""The node's folders: made private, and refused with a cure when they cannot be used."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

import pytest

from murmura.node import exit_codes
from murmura.node.commands.cli.entry import run as cli
from murmura.node.errors import ConfigError, PermissionRefusedError
from murmura.node.machine.host.paths import Paths, default_config_file, make_private_dir
from murmura.swarm.runtime.system.calls import SOCKET_PATH_BYTES_MAX


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_folders_are_made_for_their_owner_only(tmp_path: Path) -> None:
    paths = Paths(tmp_path / "state", tmp_path / "run")
    paths.prepare()
    assert mode_of(paths.state_dir) == mode_of(paths.runtime_dir) == 0o700


def test_a_folder_open_to_others_is_closed(tmp_path: Path) -> None:
    folder = tmp_path / "state"
    folder.mkdir(mode=0o755)
    make_private_dir(folder)
    assert mode_of(folder) == 0o700


def test_a_file_in_place_of_the_folder_is_named(tmp_path: Path) -> None:
    (tmp_path / "state").write_text("")
    with pytest.raises(ConfigError, match="is a file, but must be a directory"):
        make_private_dir(tmp_path / "state")


def test_a_folder_that_cannot_be_made_says_how_to_choose_another(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(PermissionRefusedError, match="--state-dir"):
        make_private_dir(tmp_path / "file" / "state")


def test_a_folder_without_write_permission_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        os, "access", lambda path, mode: False
    )  # root, in a container, may write everywhere
    with pytest.raises(PermissionRefusedError, match="cannot write in"):
        make_private_dir(tmp_path)


def test_a_folder_of_somebody_else_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 4711)
    with pytest.raises(PermissionRefusedError, match="belongs to another user"):
        make_private_dir(tmp_path)


def test_a_socket_path_the_kernel_would_refuse_is_found_before_anything_starts(
    tmp_path: Path,
) -> None:
    paths = Paths(tmp_path, tmp_path / ("x" * SOCKET_PATH_BYTES_MAX))
    with pytest.raises(ConfigError, match="--runtime-dir"):
        paths.prepare()


def test_a_folder_that_others_write_in_is_refused_and_left_as_it_is(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o1777)
    with pytest.raises(PermissionRefusedError, match="written by other users"):
        make_private_dir(shared)
    assert shared.stat().st_mode & 0o7777 == 0o1777


@pytest.mark.parametrize("readable", [True, False])
def test_the_system_settings_apply_only_to_users_who_can_read_them(tmp_path, monkeypatch, readable):
    monkeypatch.setattr(os, "access", lambda path, mode: readable)
    expected = Path("/etc") if readable else tmp_path / ".config"
    assert default_config_file({"HOME": str(tmp_path)}) == expected / "murmura/config.toml"


def test_another_users_home_is_refused_without_a_traceback(tmp_path, monkeypatch, capsys):
    real = Path.stat

    def denied(path, **options):
        if path.is_relative_to(tmp_path):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return real(path, **options)

    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(Path, "stat", denied)
    assert cli(["status"]) == exit_codes.NO_PERMISSION
    assert f"cannot access {tmp_path}/murmura/config.toml" in capsys.readouterr().err

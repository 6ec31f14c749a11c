"""The units as systemd itself reads them: no line it does not know, and little that the service could reach."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest

from murmura.node import exit_codes
from murmura.node.commands.cli.commands.run import command
from murmura.node.commands.user_service.definitions import systemd_unit
from murmura.node.daemon.monitoring.heartbeat import MEASURE_EVERY_S
from murmura.node.machine.host.config import NodeConfig
from testkit.patience import PATIENCE_S

UNITS: Final = Path(__file__).resolve().parents[2] / "deploy" / "systemd"
SYSTEM: Final = UNITS / "murmura.service"
USER: Final = UNITS / "user" / "murmura.service"
GPU: Final = UNITS / "gpu.conf"
HELPER: Final = UNITS / "helper.conf"
EXPOSURE_MAX: Final = 2.5
SAVING_S: Final = 5.0
"""What a node may take after its drain."""

needs_systemd = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed"
)


def _installed(unit: Path, folder: Path, *drop_ins: Path) -> Path:
    """Copy a unit as an operator installs it, with a program that exists on this machine."""
    text, count = re.subn(r"(?m)^ExecStart=\S+", "ExecStart=/bin/true", unit.read_text("utf-8"))
    assert count == 1
    placed = folder / unit.name
    placed.write_text(text, "utf-8")
    for drop_in in drop_ins:
        beside = folder / f"{unit.name}.d"
        beside.mkdir()
        text = re.sub(r"(?m)^ExecStart=/\S+", "ExecStart=/bin/true", drop_in.read_text("utf-8"))
        (beside / drop_in.name).write_text(text, "utf-8")
    return placed


def _analyze(*arguments: str, folder: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["systemd-analyze", *arguments],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
        env=os.environ | {"XDG_RUNTIME_DIR": str(folder), "SYSTEMD_PAGER": "", "LC_ALL": "C"},
    )


def _exposure(unit: Path) -> float:
    shown = _analyze("security", "--offline=true", "--no-pager", str(unit), folder=unit.parent)
    found = re.search(r"Overall exposure level for \S+: (\d+\.\d+)", shown.stdout)
    assert found, shown.stdout + shown.stderr
    return float(found[1])


def _values(unit: Path, key: str) -> list[str]:
    return re.findall(rf"(?m)^{key}=(.*)$", unit.read_text("utf-8"))


@needs_systemd
@pytest.mark.process
@pytest.mark.guard
@pytest.mark.parametrize(
    ("unit", "drop_ins", "manager"),
    [
        (SYSTEM, (), "--system"),
        (SYSTEM, (GPU,), "--system"),
        (SYSTEM, (HELPER,), "--system"),
        (USER, (), "--user"),
    ],
    ids=["system", "system-gpu", "system-helper", "user"],
)
def test_systemd_finds_nothing_wrong(
    tmp_path: Path, unit: Path, drop_ins: tuple[Path, ...], manager: str
) -> None:
    placed = _installed(unit, tmp_path, *drop_ins)
    shown = _analyze("verify", manager, "--man=no", str(placed), folder=tmp_path)
    ours = [line for line in shown.stderr.splitlines() if "murmura" in line or ".conf" in line]
    assert (shown.returncode, ours) == (0, []), shown.stderr


@needs_systemd
@pytest.mark.process
@pytest.mark.guard
def test_a_wrong_line_is_found(tmp_path: Path) -> None:
    placed = _installed(SYSTEM, tmp_path)
    placed.write_text(placed.read_text("utf-8").replace("WatchdogSec=60", "WatchdogSec=soon"))
    shown = _analyze("verify", "--system", "--man=no", str(placed), folder=tmp_path)
    assert "Failed to parse sec value, ignoring: soon" in shown.stderr


@needs_systemd
@pytest.mark.process
@pytest.mark.guard
def test_the_system_unit_exposes_little(tmp_path: Path) -> None:
    assert _exposure(_installed(SYSTEM, tmp_path)) <= EXPOSURE_MAX


@pytest.mark.parametrize("unit", [SYSTEM, USER], ids=["system", "user"])
def test_units_agree_with_the_daemon(unit: Path) -> None:
    assert _values(unit, "Type") == ["notify"]
    assert _values(unit, "NotifyAccess") == ["main"]
    assert _values(unit, "RestartPreventExitStatus") == [
        f"{exit_codes.LOST} {exit_codes.NO_PERMISSION} {exit_codes.CONFIG}"
    ]
    (start_s,) = map(float, _values(unit, "TimeoutStartSec"))
    assert start_s >= 3600, "a model from the Hub is downloaded before READY"
    (stop_s,) = map(float, _values(unit, "TimeoutStopSec"))
    assert stop_s >= NodeConfig().drain_s + SAVING_S
    (watchdog_s,) = map(float, _values(unit, "WatchdogSec"))
    # systemd asks to be told twice as often as it would kill; one beat that is late must not do it.
    assert watchdog_s >= 3 * MEASURE_EVERY_S


@pytest.mark.parametrize("unit", [SYSTEM, USER], ids=["system", "user"])
def test_units_mean_the_same_to_older_systemd(unit: Path) -> None:
    text = re.sub(r"(?m)^#.*", "", unit.read_text("utf-8"))
    assert "%d" not in text, "known since 251; Debian 11 and Ubuntu 22.04 are older"
    if unit == USER:
        assert not _values(unit, "StateDirectory"), "in ~/.config before 254"


def test_the_helper_is_told_what_the_program_takes() -> None:
    """Its command line is parsed; systemd would only restart it."""
    *_, line = _values(HELPER, "ExecStart")
    flags = [word for word in line.split()[2:] if word.startswith("--") and word != "--config"]
    known = {
        option
        for parameter in command.params
        for option in (*parameter.opts, *parameter.secondary_opts)
    }
    assert set(flags) <= known
    assert {"--no-host", "--no-train", "--run"} <= set(flags)


@needs_systemd
def test_systemd_accepts_the_relay_unit_and_rates_its_sandbox(tmp_path: Path) -> None:
    unit = _installed(UNITS / "murmura-relay.service", tmp_path)
    done = _analyze("verify", "--man=no", str(unit), folder=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    assert _exposure(unit) <= EXPOSURE_MAX


@needs_systemd
def test_systemd_finds_the_program_of_a_generated_unit(tmp_path: Path) -> None:
    program = tmp_path / "my 100%h $HOME"
    program.symlink_to("/bin/true")
    unit = tmp_path / "murmura.service"
    unit.write_bytes(systemd_unit([str(program), "run"], {"HF_HOME": '/a "b" %z'}))
    done = _analyze("--user", "verify", "--man=no", str(unit), folder=tmp_path)
    assert done.returncode == 0, done.stderr
    assert unit.name not in done.stderr


def test_a_unit_with_a_gpu_creates_its_devices_and_sees_other_programs() -> None:
    for text in (
        SYSTEM.read_text() + GPU.read_text(),
        USER.read_text(),
        systemd_unit(["/a"], {}).decode(),
    ):
        assert "\nExecStartPre=-+/usr/bin/nvidia-modprobe -u" in text
        assert re.findall(r"(?m)^ProtectProc=(.*)", text)[-1:] in ([], ["default"])

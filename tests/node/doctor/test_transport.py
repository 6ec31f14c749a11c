"""What `murmura doctor` reports about a p2pd that the system does not start."""

from __future__ import annotations

import pytest

from murmura.node.commands.doctor import transport
from murmura.node.errors import ConfigError


@pytest.mark.parametrize(
    ("program", "platform", "reason", "hint"),
    [
        ("\x7fELF", "linux", "Exec format error", "pip install --force-reinstall"),
        ("#!/bin/sh\nexit 3", "linux", "exit status 3", "pip install --force-reinstall"),
        (
            "#!/bin/sh\necho 'dyld: missing LC_UUID load command' >&2; kill -KILL $$",
            "darwin",
            "Killed: dyld: missing LC_UUID",
            "Linux virtual machine",
        ),
    ],
    ids=["architecture", "exit", "loader"],
)
def test_the_cause_is_named(tmp_path, monkeypatch, program, platform, reason, hint):
    (path := tmp_path / "p2pd").write_text(program)
    path.chmod(0o700)
    monkeypatch.setattr(transport, "find_p2pd", lambda: path)
    with pytest.raises(ConfigError, match=reason) as refused:
        transport.startable_p2pd(platform=platform)
    assert hint in refused.value.hint

"""The command that a stopping node recommends."""

from murmura.node.assembly.terminal import resume_command
from murmura.node.host.config import load


def test_the_hint_ignores_the_invite_that_this_start_has_ignored(tmp_path):
    environ = {"HOME": str(tmp_path)}
    assert resume_command(load({}, environ=environ)) == "murmura run"
    assert resume_command(load({"join": ""}, environ=environ)) == 'murmura run --join ""'

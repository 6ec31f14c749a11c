"""`murmura run --export PATH --exit-when-done`, in every mode."""

import pytest

from murmura.node.modes import MODES
from murmura.node.stored.exports.destination import exported_run
from murmura.node.stored.run_file.reading import read_run_file
from testkit.contract.members import Member
from testkit.contract.runs import write_run
from testkit.node.processes import daemons
from testkit.patience import PATIENCE_S

pytestmark = pytest.mark.process


def weights(path):
    return {file.relative_to(path): file.read_bytes() for file in path.rglob("*.safetensors")}


@pytest.mark.parametrize("mode", MODES)
def test_members_export_the_same_model_and_exit(mode, tmp_path_factory):
    folder = tmp_path_factory.mktemp("j")
    file, data = write_run(mode, folder, folder / "0")
    with daemons() as started:
        owner, guest = (Member(folder / name, mode, started) for name in "01")
        owner.start(file, "--no-train", "--no-host")
        owner.command("pause")  # it persists, so the run cannot end before the guest has joined
        owner.command("stop")
        owner.start(file, "--export", folder / "first", "--exit-when-done")
        invite = owner.json("invite")["invite"]
        guest.start(
            "--join", invite, "--data", data, "--export", folder / "second", "--exit-when-done"
        )
        guest.until_status(lambda status: status["run"]["name"])
        owner.command("resume")
        for member in (owner, guest):
            assert member.daemon.process.wait(PATIENCE_S) == 0, member.daemon.tail(30)
            assert "no longer waiting" not in member.daemon.log.read_text()
    assert exported_run(folder / "first") == read_run_file(file).run_id
    assert weights(folder / "first") == weights(folder / "second") != {}

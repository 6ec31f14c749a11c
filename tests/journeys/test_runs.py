"""docs/runs.md. One test, so that its two journeys share their runs on any number of workers."""

import json
import re

import pytest

from murmura.node import exit_codes
from testkit.fakes.writable_hub import REPO, TOKEN, open_hub
from testkit.journeys.pages import commands
from testkit.validation import byte_model_loss

pytestmark = [pytest.mark.process, pytest.mark.journey]

PAGE = "docs/runs.md"


@pytest.mark.parametrize("machines", [1], indirect=True)
def test_a_script_trains_exports_and_exits_and_two_runs_are_used_and_removed(machines):
    (machine,) = machines
    text = machine.home / "letters" / "1.txt"
    text.parent.mkdir()
    text.write_text("".join(f"Dear friend, {n} geese fly south.\n" for n in range(100)))
    model = train_export_and_exit(machine, text)
    use_two_runs(machine, model)
    remove_both(machine, model)
    assert text.exists()


def listed(machine):
    return {row["name"]: row for row in json.loads(machine.run("murmura runs --json"))["runs"]}


def train_export_and_exit(machine, text):
    (job,) = commands(PAGE, "Train, export and exit")
    refused = machine.attempt(job.replace("--export ", "--export missing/"))
    assert refused.returncode == exit_codes.CONFIG
    assert not listed(machine)
    (run_file,) = machine.home.glob("**/texts/*.toml")
    short = re.sub(r"(?m)^(tokens|passes|steps) = .*", "steps = 6", run_file.read_text())
    run_file.write_text(short)
    (machine.home / "poems.toml").write_text(short.replace('name = "letters"', 'name = "poems"'))

    machine.run(job)
    path = machine.home / "letters.safetensors"
    reported = listed(machine)["letters"]["validation_loss"]
    assert byte_model_loss(path, run_file, text) == pytest.approx(reported, abs=1e-3)
    (metrics,) = machine.home.glob("**/metrics.jsonl")
    *earlier, last = (line for line in metrics.read_text().splitlines() if '"validation"' in line)
    assert json.loads(last)["loss"] == reported
    metrics.write_text("\n".join(earlier))  # as after a crash
    assert listed(machine)["letters"]["validation_loss"] == reported
    return path.read_bytes()


def use_two_runs(machine, model):
    """The first run is used while the node is in the second."""
    listing, export, chat, resume = commands(PAGE, "Use a run by its name")
    node = machine.start("murmura run poems.toml")
    node.expect("murmura export poems poems.safetensors")
    assert re.search(r"letters .* finished +6 of 6 .*\n\* poems .* running", machine.run(listing))
    assert "poems" in machine.run("murmura top")
    machine.run(export)
    assert (machine.home / "first.safetensors").read_bytes() == model
    assert "letters: the weights of step 6" in machine.attempt(chat).stderr
    assert "another run" in machine.attempt("murmura export poems first.safetensors").stderr
    assert "is running poems" in machine.attempt("murmura runs rm poems --yes").stderr
    assert "for the run poems" in machine.attempt(resume).stderr
    assert node.interrupt() == 0
    assert "stored runs: letters" in machine.attempt("murmura status").stderr
    machine.run(f"{resume} --exit-when-done")
    assert listed(machine)["letters"]["last"]


def remove_both(machine, model):
    (push,) = commands("docs/using-the-model.md", "Publish on the Hugging Face Hub")
    prune, remove = commands(PAGE, "Free disk space")
    machine.run(f"{prune} --yes")
    with open_hub() as hub:
        settings = f"HF_HUB_OFFLINE=0 HF_HUB_DISABLE_XET=1 HF_HUB_DISABLE_TELEMETRY=1 HF_ENDPOINT={hub.url} HF_TOKEN={TOKEN}"
        machine.run(f"env {settings} {push.replace('USER/letters', REPO)}")
    assert (hub.private, hub.files["model.safetensors"]) == (True, model)

    assert machine.attempt(remove).returncode == exit_codes.FAILED
    machine.run(f"{remove} --yes")
    assert not listed(machine)
    left = {path.name for path in machine.home.glob(".local/**/*") if path.is_file()}
    of_lender = {"changed-settings.json", "earlier-work.json"}  # its limits and lifetime credit
    assert left <= {"identity.key", "owner.key", "lock", "node.log", "ports.msgpack", *of_lender}

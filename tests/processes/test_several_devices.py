"""One command hosts a pipeline's stage on each device."""

import json
import os
import signal

import pytest

from murmura.node.machine.host.identity import Identity
from testkit.node.processes import daemons
from testkit.processes.forked import ForkedDaemon, forked_murmura
from testkit.swarm.huggingface.folders import make_folder
from tests.devices.runs import until

pytestmark = pytest.mark.process


def section(status):
    return status["services"].get("pipeline", {})


def sibling(status):
    return next(iter(status["services"].get("devices", {}).get("nodes", ())), {})


def ask_sibling(node, command):
    folder = sibling(node.ask("status"))["state_dir"]
    done = forked_murmura(command, "--json", "--state-dir", folder, home=node.paths.state_dir)
    return json.loads(done.stdout)


def trains_on(node):
    step = section(until(node, lambda status: section(status).get("step")))["step"]
    return until(node, lambda status: (section(status).get("step") or 0) > step + 2)


def succeeds(node, *words):
    done = node.command(*words)
    assert done.returncode == 0, done.stderr + node.tail()
    return done.stdout


def found(folder, stages, *flags):
    (folder / "text.txt").write_text("".join(f"{n} and {n} make {2 * n}.\n" for n in range(2000)))
    options = f"--model {make_folder(folder / 'model')} --stages {stages} --lora 2 --context 16"
    options += f" --tflops 0.05 --tokens 1M --state-dir {folder}/a"
    done = forked_murmura("new", str(folder / "text.txt"), *options.split(), home=folder)
    assert done.returncode == 0, done.stderr
    (folder / "run.toml").write_text(done.stdout)
    return ForkedDaemon(folder / "a", str(folder / "run.toml"), "--private", *flags)


def test_one_machine_trains_through_a_crash_a_pause_an_amendment_and_a_restart(tmp_path_factory):
    folder = tmp_path_factory.mktemp("d")
    with daemons() as started:
        started.append(node := found(folder, 2, "--device", "cpu,cpu"))
        trains_on(node)
        until(node, lambda status: sibling(status)["stage"] is not None)
        assert "a further node on cpu hosts stage" in node.command("status").stdout
        assert "the node on cpu stays" in node.command("leave").stderr
        succeeds(node, "pause")
        assert not sibling(node.ask("status"))["running"]
        succeeds(node, "resume")
        trains_on(node)
        os.kill(ask_sibling(node, "status")["node"]["pid"], signal.SIGKILL)
        until(node, lambda status: sibling(status)["restarts"])
        steps = section(trains_on(node))["steps"]
        succeeds(node, "amend", "--steps", str(steps + 1))
        until(node, lambda status: section(status).get("steps") == steps + 1)
        step = section(trains_on(node))["step"]
        assert (node.stop(), node.left_behind()) == (0, set())
        assert node.json("export", str(folder / "adapters"))["step"] >= step
        started.append(node := ForkedDaemon(folder / "a"))
        assert section(until(node, lambda status: section(status).get("step")))["step"] >= step
        trains_on(node)
        node.kill()
        assert not node.left_behind()
        (further,) = folder.glob("a/runs/*/devices/1/runs/*")
        (further / "quantized").mkdir(exist_ok=True)
        succeeds(node, "runs", "prune", "--yes")
        assert [(further / name).exists() for name in ("quantized", "checkpoints")] == [False, True]
        succeeds(node, "checkpoints", "delete", "text", "--yes")
        assert not (further / "checkpoints").exists()


def test_a_lender_shares_its_limits_and_bans_and_hands_over_both_stages(tmp_path_factory):
    folder = tmp_path_factory.mktemp("d")
    with daemons() as started:
        started.append(owner := found(folder, 3))
        owner.wait_ready()
        flags = "--device", "cpu,cpu", "--upload-mbit-s", "800", "--traffic-gb-month", "100"
        started.append(
            lender := ForkedDaemon(folder / "b", "--join", owner.ask("invite")["invite"], *flags)
        )
        status = trains_on(lender)
        limits = status["limits"], ask_sibling(lender, "status")["limits"]
        assert [each["upload_mbit_s"] for each in limits] == [400, 400]
        until(lender, lambda s: s["services"]["pausing"]["month_bytes"] > 1.2 * own_bytes(s))
        succeeds(lender, "ban", stranger := str(Identity(bytes(32)).peer_id))
        until(lender, lambda _: stranger in str(ask_sibling(lender, "bans")))
        step = lender.json("leave")["step"]
        own = owner.ask("id")["peer_id"]

        def held_alone(status):
            stages = section(status)["copies"]["stages"]
            return [row["step"] for row in stages if row["holders"] == [own]]

        until(owner, lambda status: held_alone(status) == [step, step])


def own_bytes(status):
    return status["network"]["sent_bytes"] + status["network"]["received_bytes"]

"""Scripts and daemons with several ranks, as real processes with gloo."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress

import pytest

from benchmarks.multi_device import daemons as measured
from benchmarks.multi_device import scripts
from murmura.swarm.runtime.system.readings import family, is_alive
from testkit.node.processes import REPOSITORY, Daemon, daemons, environment, murmura
from testkit.patience import PATIENCE_S
from testkit.processes import homes
from tests.devices.runs import until, write_run

pytestmark = pytest.mark.process


@contextmanager
def two_ranks(case, wrapper, folder, launcher=lambda rank: [sys.executable]):
    with ExitStack() as stack:
        ranks = []
        for rank in "01":
            command = (
                *launcher(int(rank)),
                "-m",
                "tests.benchmarks.rank_scripts",
                case,
                wrapper,
                folder,
                rank,
            )
            ranks.append(
                process := stack.enter_context(
                    subprocess.Popen(
                        command,
                        cwd=REPOSITORY,
                        env=environment(folder),
                        text=True,
                        stdout=subprocess.PIPE,
                        stderr=subprocess.STDOUT,
                    )
                )
            )
            stack.callback(kill_family, process)
        yield ranks


def kill_family(process):
    for pid in family(process.pid) if process.poll() is None else ():
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@pytest.fixture
def torchrun(tmp_path_factory):
    """Return the launcher of two machines, which share neither a network stack nor sockets on disk."""
    if problem := homes.missing():
        pytest.skip(problem)
    temporary = tmp_path_factory.mktemp("t")

    def launcher(rank):
        return [
            *("nsenter", f"--net={network.namespace([*homes.PUBLIC][rank])}", "unshare", "--mount"),
            *("sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', temporary),
            *("env", f"TMPDIR={temporary}", "GLOO_SOCKET_IFNAME=wan"),
            *(sys.executable, "-m", "torch.distributed.run", "--nnodes=2", f"--node-rank={rank}"),
            f"--master-addr={homes.PUBLIC['public']}",
        ]

    with homes.open_homes("cone") as network:
        yield launcher


def wait_until_gone(pids):
    deadline_s = time.monotonic() + PATIENCE_S
    while any(map(is_alive, pids)):
        assert time.monotonic() < deadline_s
        time.sleep(0.05)


@pytest.mark.parametrize(
    ("case", "wrapper"),
    [
        pytest.param("diverges", "ddp", marks=pytest.mark.guard),
        ("diverges", "fsdp2"),
        ("offloads", "fsdp2"),
        ("is_refused", "ddp"),
        ("loses_the_node", "ddp"),
        ("leaves_alone", "fsdp2"),
    ],
)
def test_the_ranks_of_a_script_stay_identical(tmp_path_factory, case, wrapper):
    with two_ranks(case, wrapper, tmp_path_factory.mktemp("r")) as ranks:
        outputs = [rank.communicate(timeout=PATIENCE_S)[0] for rank in ranks]
        assert [rank.returncode for rank in ranks] == [0, 0], "\n".join(outputs)
        assert ("without a last average" in outputs[0]) == (case == "leaves_alone")


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp2"])
def test_a_job_on_two_machines_is_one_peer(tmp_path_factory, torchrun, wrapper):
    with two_ranks("diverges", wrapper, tmp_path_factory.mktemp("r"), torchrun) as ranks:
        outputs = [rank.communicate(timeout=2 * PATIENCE_S)[0] for rank in ranks]
        assert [rank.returncode for rank in ranks] == [0, 0], "\n".join(outputs)


def test_a_job_that_loses_a_machine_ends(tmp_path, torchrun):
    with two_ranks("waits", "ddp", tmp_path, torchrun) as ranks:
        assert any("training waits for" in line for line in ranks[0].stdout)
        kill_family(ranks[1])
        assert "rank 1 has ended" in ranks[0].communicate(timeout=PATIENCE_S)[0]


@pytest.mark.parametrize("killed", [0, 1])
def test_a_rank_that_dies_while_the_peer_waits_ends_the_other(tmp_path, killed):
    with two_ranks("waits", "ddp", tmp_path) as ranks:
        assert any("training waits for" in line for line in ranks[0].stdout)
        children = family(ranks[0].pid)
        ranks[killed].kill()
        survivor = ranks[1 - killed]
        assert f"rank {killed} has ended" in survivor.communicate(timeout=PATIENCE_S)[0]
        assert survivor.returncode == 1
        wait_until_gone(children)


@pytest.mark.parametrize("lora", [False, True], ids=["full", "lora"])
def test_two_ranks_compute_what_one_process_does(tmp_path, lora):
    assert max(scripts.differences(tmp_path, lora=lora).values()) <= 1e-5


def test_scripts_with_one_two_and_three_ranks_end_with_one_model(tmp_path):
    together, statuses = scripts.together(tmp_path)
    assert together.exports_differing == 0
    sections = [status["services"]["collective"] for status in statuses]
    assert [(s["devices"], s["warnings"]) for s in sections] == [(1, []), (2, []), (3, [])]


def test_a_run_continues_after_a_rank_of_another_peer_is_killed(tmp_path):
    with scripts.Script(tmp_path / "1", peers=2, steps=400) as founder:
        with scripts.Script(tmp_path / "2", "fsdp2", 2, invite=founder.invite()) as box:
            founder.wait_for_step()
            box.wait_for_step()
            box.processes[1].kill()
            assert box.processes[0].wait(PATIENCE_S) != 0
        founder.finish()
        assert founder.status()["services"]["collective"]["step"] == 400


def test_daemons_with_one_two_and_three_devices_export_one_model(tmp_path_factory):
    assert measured.together(tmp_path_factory.mktemp("d")).exports_differing == 0


@pytest.mark.parametrize("mode", ["collective", "gossip"])
def test_a_daemon_survives_its_worker_pauses_and_resumes_with_other_devices(tmp_path_factory, mode):
    def start(devices):
        started.append(Daemon(folder / "node", "--run", run_file, "--device", devices))
        started[-1].wait_ready()
        return started[-1]

    def training(node, condition):
        status = until(node, lambda s: (found := s["services"].get(mode)) and condition(found))
        return status["services"][mode]

    def trains_on(node, devices):
        step = training(node, lambda s: s.get("devices") == devices)["step"] or 0
        return training(node, lambda s: s["step"] > step and s["devices"] == devices)

    folder = tmp_path_factory.mktemp("d")
    run_file = str(write_run(folder, mode, steps=1_000_000))
    with daemons() as started:
        node = start("cpu,cpu")
        trains_on(node, 2)
        os.kill(*measured.worker_pids(node), signal.SIGKILL)
        training(node, lambda s: s["worker_restarts"] == 1)
        trains_on(node, 2)
        assert "signal 9" in node.log.read_text()

        assert node.command("pause").returncode == 0
        assert measured.worker_pids(node) == []
        assert node.command("resume").returncode == 0
        step = trains_on(node, 2)["step"]
        assert node.stop() == 0
        assert node.left_behind() == set()

        node = start("cpu,cpu,cpu")
        assert training(node, lambda s: s.get("step"))["step"] >= step
        trains_on(node, 3)
        node.kill()  # `daemons` checks that its workers end too


@pytest.mark.parametrize("devices", ["cpu,cpu", "all"])
def test_a_moe_run_refuses_several_devices(tmp_path, devices):
    flags = "--device", devices, "--listen", "/ip4/127.0.0.1/tcp/0"
    done = murmura("run", str(write_run(tmp_path, "moe")), *flags, home=tmp_path)
    assert done.returncode != 0
    assert "one node per GPU" in done.stderr

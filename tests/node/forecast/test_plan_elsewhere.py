"""`murmura plan` for machines other than this one, and the host work that it counts."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace

import pytest

from murmura.node import exit_codes
from murmura.node.commands.cli.entry import run as cli
from murmura.node.stored.forecast import bench, measuring
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.collective import host_work
from murmura.swarm.collective.timing import scaling
from murmura.swarm.runtime.measuring import Measured
from murmura.swarm.runtime.planning.estimates import MemberSpeed
from testkit.node.forecast.runs import SHARED, SPEED, write_run
from testkit.patience import PATIENCE_S
from tests.node.forecast.plans import plan

FIXED = '[collective]\nlocal_steps = 10\ncodec = "e3m0"\ngather_floor_s = 0.0'


@pytest.fixture(autouse=True)
def _nothing_is_built(monkeypatch, tmp_path):
    monkeypatch.setattr(bench, "load_torch", lambda threads: pytest.fail("the benchmark started"))
    monkeypatch.setattr(bench, "be_nice", lambda nice: None)
    monkeypatch.setattr(measuring, "cap_library_threads", lambda threads: None)
    monkeypatch.setenv("MURMURA_MEMORY_MAX_MB", "4096")
    monkeypatch.setenv("MURMURA_DEVICE", "cpu")


@pytest.fixture
def planned(tmp_path, capsys):
    def planned(*flags: str, table: str = SHARED, mode: str = "collective") -> dict:
        assert cli(["plan", str(write_run(tmp_path, table, mode=mode)), *flags, "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    return planned


def test_a_stated_speed_replaces_the_benchmark_in_every_mode(planned):
    found = planned(*SPEED, "--nodes", "6", "--upload", "1000000Gbit")
    assert (found["tokens_per_sample"], found["alone_samples_per_second"]) == pytest.approx(
        (500, 20)
    )
    assert [row["mode"] for row in found["plans"]] == ["collective", "pipeline", "gossip"]
    _, pipeline, gossip = found["plans"]
    assert 5 < gossip["times_one_machine"] < 6.001
    assert pipeline["times_one_machine"] == pytest.approx(6 * pipeline["utilization"])
    assert [row["fits"] for row in found["plans"]] == [None] * 3


def test_a_slow_machine_is_not_shown_as_standing_still(tmp_path, capsys):
    assert cli(["plan", str(write_run(tmp_path)), "--tokens-per-second", "10"]) == 0
    shown = capsys.readouterr().out
    assert "with the whole model: 0.02 samples/s" in shown
    rows = [line.split() for line in shown.splitlines() if line.startswith(("collective ", "1 "))]
    assert [float(row[1]) > 0 for row in rows] == [True, True]


@pytest.mark.process
def test_a_stated_speed_loads_no_torch(tmp_path):
    code = "import sys; from murmura.node.commands.cli.entry import run; sys.exit(run(sys.argv[1:]) or 'torch' in sys.modules)"
    command = [sys.executable, "-c", code, "plan", str(write_run(tmp_path)), *SPEED]
    subprocess.run(command, check=True, timeout=PATIENCE_S)


@pytest.mark.parametrize(
    ("flags", "fits"),
    [
        ("--gpu-memory 24GB", False),
        ("--gpu-memory 192GB", True),
        ("--gpu-memory 192GB --memory 32GB", False),
        ("--gpu-memory 192GB --memory 128GB", True),
        ("--memory 128GB", False),
        ("--memory 256GB", True),
    ],
)
def test_the_run_is_checked_against_the_stated_memory(planned, tmp_path, capsys, flags, fits):
    own = planned(*SPEED, *flags.split())["plans"][0]
    assert own["fits"] is fits
    assert (own["least_memory"]["gpu_bytes"] > 16 * 8e9) == ("--gpu-memory" in flags)
    assert cli(["plan", str(tmp_path / "run.toml"), *SPEED, *flags.split()]) == 0
    verdict = "fits" if fits else "does not fit"
    assert f"In collective mode, the run {verdict}: a node needs" in capsys.readouterr().out


def test_the_memory_in_use_follows_the_stated_gpu(planned):
    small, large = (planned(*SPEED, "--gpu-memory", size)["plans"][0] for size in ("1GB", "999GB"))
    least = small["least_memory"]
    assert least["host_bytes"] + least["gpu_bytes"] == small["memory_bytes"] < large["memory_bytes"]


def test_a_run_without_a_recipe_is_told_that_it_ends_no_sooner(tmp_path, capsys):
    assert cli(["plan", str(write_run(tmp_path, FIXED)), *SPEED]) == 0
    printed = capsys.readouterr().out
    assert "gossip mode, every machine takes all steps: the run processes 8 times" in printed


def test_a_mode_that_does_not_fit_is_not_recommended(tmp_path, capsys):
    command = ["plan", str(write_run(tmp_path, FIXED)), *SPEED, "--upload", "1000Gbit"]
    for flags, mode in (([], "gossip"), (["--gpu-memory", "80GB"], "pipeline")):
        assert cli([*command, *flags]) == 0
        assert f"Recommended mode: {mode}" in capsys.readouterr().out


@pytest.mark.parametrize("command", ["plan", "bench"])
def test_a_model_too_large_for_this_machine_is_not_built(tmp_path, capsys, monkeypatch, command):
    monkeypatch.setenv("MURMURA_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setattr(bench, "cap_library_threads", lambda threads: None)
    monkeypatch.setattr(bench, "rate", lambda *_: 1.0)
    monkeypatch.setattr(bench, "_written_per_s", lambda *_: 1.0)
    assert cli([command, str(write_run(tmp_path))]) == exit_codes.CONFIG
    message = capsys.readouterr().err
    assert "too large to benchmark on this machine: the whole model needs at least" in message
    assert "--tokens-per-second N --gpu-memory SIZE" in message


def test_a_pipeline_is_planned_although_the_whole_model_does_not_fit(planned, monkeypatch):
    def measure(run, config, seconds):
        if run.mode == "pipeline":
            return [Measured("stage", 3.0, "samples/s")] * 3
        return bench.measure_mode(run, config, seconds)

    monkeypatch.setattr(measuring, "measure_mode", measure)
    found = planned(table="[pipeline]\nstages = 3", mode="pipeline")
    assert [row["mode"] for row in found["plans"]] == ["pipeline"]
    assert [why.split(": ")[1] for why in found["impossible"]] == [
        "too large to benchmark on this machine"
    ] * 2


@pytest.mark.parametrize(
    "flags",
    [
        "--tokens-per-second 0",
        "--tokens-per-second nan",
        "--tokens-per-second fast",
        "--gpu-memory 24",
        "--gpu-memory 0.000000001MB",
        "--memory 8GB,8GB",
        "--tokens-per-second 1k --device cpu",
        "--tokens-per-second 1k --seconds 20",
        "--seconds nan",
    ],
)
def test_bad_flags_are_named(tmp_path, capsys, flags):
    assert cli(["plan", str(write_run(tmp_path)), *flags.split()]) == exit_codes.USAGE
    assert flags.split()[-2] in capsys.readouterr().err.partition("Error")[2]


def test_a_classifier_has_no_tokens(tmp_path, capsys):
    path = tmp_path / "run.toml"
    path.write_text('name = "d"\nmode = "gossip"\n[data]\nkind = "digits"\n[model]\nkind = "mlp"\n')
    assert cli(["plan", str(path), *SPEED]) == exit_codes.CONFIG
    assert "not tokens" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("nodes", "overlap", "round_s"), [(1, 0, 32 + 40), (4, 0, 32 + 40 + 88), (4, 5, 40 + 88)]
)
def test_host_work_limits_a_fixed_run_on_any_link(tmp_path, nodes, overlap, round_s):
    """A round has 32 s of training, 40 s of blocking work, and 88 s on the codec thread."""
    run = read_run_file(write_run(tmp_path, f"{FIXED}\noverlap_steps = {overlap}"))
    found = plan(run, nodes, [20.0], alone=20.0, upload_bytes_s=1e18)
    assert found.samples_per_second == pytest.approx(nodes * 640 / round_s)


def test_host_work_lengthens_a_shared_run(tmp_path, monkeypatch):
    run, machine = read_run_file(write_run(tmp_path)), MemberSpeed(0.05, 0.0, 1e18)
    found = scaling(run, 4, machine)
    assert found.samples_per_second == pytest.approx(4 * 20 * found.utilization)
    assert found.round_seconds > 88 + 40
    monkeypatch.setattr(host_work, "BLOCKING_S_PER_100M", 0.0)
    unblocked = scaling(run, 4, machine)
    assert found.round_seconds - unblocked.round_seconds == pytest.approx(found.host_seconds) == 40
    assert found.speedup / unblocked.speedup == pytest.approx(unblocked.seconds / found.seconds)
    monkeypatch.setattr(host_work, "CODEC_S_PER_100M", 0.0)
    assert scaling(run, 4, machine).samples_per_second > unblocked.samples_per_second


def test_a_joining_peer_downloads_one_state_and_replays_the_rounds_meanwhile(tmp_path):
    """A state takes 640 s, and a mean 80 s and 40 s to apply."""
    run = read_run_file(write_run(tmp_path))

    def seconds(round_s: float, download_bytes_s: float = 1e8) -> float | None:
        return host_work.join_seconds(
            run, 4, mean_bytes=8e9, round_s=round_s, download_bytes_s=download_bytes_s
        )

    assert seconds(240) == pytest.approx(640 + 1280 / 240 * 120 + 240 / 2)
    assert seconds(120) is seconds(240, 0.0) is None


def test_members_serve_a_joining_peer_with_their_spare_bandwidth(tmp_path):
    run = read_run_file(write_run(tmp_path, FIXED))
    run = replace(run, table=replace(run.table, local_steps=1000))
    found = plan(run, 4, [20.0], alone=20.0, upload_bytes_s=1e7)
    round_s = 3200 + 40 + 900
    spare = 4 * (1e7 - 9e9 / round_s)
    expected = host_work.join_seconds(
        run, 4, mean_bytes=8e9, round_s=round_s, download_bytes_s=spare
    )
    assert found.join_seconds == pytest.approx(expected)


def test_a_shared_run_reports_the_time_to_join(planned):
    slow, fast = (planned(*SPEED, "--upload", upload) for upload in ("100Mbit", "1Gbit"))
    assert slow["plans"][0]["join_seconds"] == slow["scaling"][-1]["join_seconds"]
    assert slow["scaling"][-1]["join_seconds"] > fast["scaling"][-1]["join_seconds"] > 64e9 / 1e9

"""Yielding to other programs, and the traffic allowance."""

import os
import time
from contextlib import asynccontextmanager

import psutil
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

from murmura.node.machine.host import gpu_memory, other_programs
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.lifecycle import pausing
from murmura.node.machine.lifecycle.allowance import Allowance
from murmura.node.machine.lifecycle.state import NodeLifecycle
from murmura.node.stored.forecast.traffic import expected_traffic
from murmura.protocols.member.pausing import Facts, Pausing
from murmura.protocols.run import run_from_plain
from murmura.swarm.inputs.files.manifests import FILES_SERVICE
from murmura.swarm.runtime.calls import CALL_FAILURES, Rates
from testkit import virtual_time
from testkit.node.nodes import invite_of, open_world
from testkit.protocols.chains import PLAIN

MARCH_S = 1_773_500_000.0
APRIL_S = MARCH_S + 31 * 86_400


def listing(*gpus):
    lines = ["Attached GPUs                             : 2"]
    for index, processes in enumerate(gpus):
        lines += [f"GPU 00000000:0{index}:00.0", "    Processes"]
        for pid, memory in processes.items():
            lines += [
                "        GPU instance ID                   : N/A",
                f"        Process ID                        : {pid}",
                "            Type                          : C+G",
                f"            Used GPU Memory               : {memory}",
            ]
    return "\n".join(lines)


@asynccontextmanager
async def started(folder, allowance=None, **flags):
    lifecycle = NodeLifecycle(isolated_after_s=30, first=True, drain_s=20)
    lifecycle.started()
    service = pausing.PausingService(NodeConfig(**flags), folder, lifecycle, allowance=allowance)
    async with trio.open_nursery() as nursery:
        await nursery.start(service.run)
        service.training_begun = service.may_train.is_set()
        yield service, lifecycle
        nursery.cancel_scope.cancel()


def test_only_other_programs_on_the_nodes_gpus_count(monkeypatch):
    unseen = 999_999_999
    first = {os.getpid(): "9000 MiB", os.getppid(): "300 MiB", unseen: "9000 MiB"}
    text = listing(first, {os.getppid(): "2000 MiB"}, {os.getppid(): "Not available"})
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(other_programs, "nvidia_smi", lambda *_: text)
    devices = ("cuda", "cuda:1", "cuda:2", "auto", "cpu", "cuda:3")
    assert list(map(other_programs.others_gpu_mb, devices)) == [300, 2000, 0, 2000, 0, None]


@settings(max_examples=30, derandomize=True, deadline=None)
@given(st.integers(0, 300), st.text(max_size=20))
def test_a_damaged_listing_is_no_error(cut, junk):
    text = listing({7: "300 MiB"})[:cut] + junk
    assert sum(other_programs._held_mb(text, {7})) in (0, 300)


def test_a_program_is_found_however_its_name_is_typed():
    typed = f" /usr/bin/{psutil.Process().parent().name().upper()}.exe"
    assert other_programs.running_program(["no-such-program", typed]) == typed
    assert other_programs.running_program(["no-such-program"]) == ""


def test_a_short_use_neither_starts_nor_ends_a_pause():
    core = Pausing()
    readings = {
        0: "",
        5: "game",
        10: "",
        15: "game",
        20: "game",
        25: "",
        140: "game",
        145: "",
        260: "",
        265: "",
    }
    facts = (Facts(now_s=s, now_unix_s=s, minute=0, rival=rival) for s, rival in readings.items())
    assert [each.now_s for each in facts if core.observe(each)] == [20, 25, 140, 145, 260]


def test_a_program_that_has_ended_is_not_said_to_run():
    core = Pausing()
    assert core.observe(Facts(now_s=0, now_unix_s=0, minute=0, rival="game runs")) == "game runs"
    assert core.free_s is None
    assert core.observe(Facts(now_s=5, now_unix_s=5, minute=0)).endswith("a moment ago")
    assert core.free_s == 125


def test_a_node_yields_the_gpu_and_returns(tmp_path, monkeypatch):
    readings = []
    used_mb = [300]
    monkeypatch.setattr(pausing, "others_gpu_mb", lambda _: readings.append(1) or used_mb[0])

    async def main():
        async with started(tmp_path, schedule_gpu_mb=1000) as (service, lifecycle):
            assert service.training_begun
            used_mb[0] = 4000
            readings.clear()
            await lifecycle.drain_asked.wait()
            assert lifecycle.starts_again
            assert len(readings) * pausing.LOOK_EVERY_S + lifecycle.drain_s <= 30
        async with started(tmp_path, schedule_gpu_mb=1000) as (service, lifecycle):
            assert not service.training_begun
            assert "1,000 MB of the GPU" in service.status()["reason"]
            used_mb[0] = 300
            await lifecycle.drain_asked.wait()
            assert lifecycle.starts_again
        async with started(tmp_path, schedule_gpu_mb=1000) as (service, _):
            assert service.training_begun

    virtual_time.run(main)


def test_the_allowance_survives_restarts_and_returns_next_month(tmp_path, monkeypatch):
    monkeypatch.setattr(pausing, "unix_s", lambda: MARCH_S)

    async def main():
        async with started(tmp_path, Allowance(1, tmp_path, rates := Rates())):
            await rates.sending(600_000_000)
        async with started(tmp_path, Allowance(1, tmp_path, rates := Rates())) as (_, lifecycle):
            await rates.receiving(400_000_000)
            await trio.sleep(6)
            assert lifecycle.starts_again
        async with started(tmp_path, Allowance(1, tmp_path, rates := Rates())) as (service, _):
            assert not service.may_train.is_set()
            assert "allowance" in service.resume()["reason"]
            monkeypatch.setattr(pausing, "unix_s", lambda: APRIL_S)
            await trio.sleep(6)
            assert service.may_train.is_set()
            assert not rates.is_exhausted

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_neither_a_crash_nor_a_wrong_clock_erases_the_count(tmp_path):
    for now_s, byte_count in ((MARCH_S, 10**9), (1e6, 10**7), (2 * MARCH_S, 10**7)):
        rates = Rates()
        rates.sent_bytes = byte_count
        Allowance(1, tmp_path, rates).count(now_s)
    assert Allowance(1, tmp_path, Rates()).count(MARCH_S)
    assert not Allowance(2, tmp_path, Rates()).count(MARCH_S)


def test_a_node_without_allowance_left_serves_no_files(tmp_path):
    async def main():
        async with open_world(tmp_path) as world:
            lender = await world.node(run=world.run_file(), traffic_gb_month=1.0)
            other = await world.node(join=invite_of(lender))
            await other.joining.run_known.wait()
            await lender.machine.rates.sending(10**9)
            await world.nursery.start(lender.machine.pausing.run)
            with pytest.raises(CALL_FAILURES, match="allowance"):
                await other.caller.call(lender.peer_id, FILES_SERVICE, {}, deadline_s=5)

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize("mode", ["collective", "gossip", "pipeline", "moe"])
def test_the_expected_traffic_respects_the_link_and_the_allowance(mode):
    run = run_from_plain(PLAIN | {"mode": mode, "training": {"steps": 10**6}})
    config = NodeConfig(device="cpu", threads=8, upload_mbit_s=1.0, traffic_gb_month=0.001)
    text = expected_traffic(run, config)
    _, size, unit, *_ = text.split()
    assert unit == "GB"
    assert 1 < float(size) <= 22, "1 Mbit/s in each direction"
    assert "allowance lasts" in text


def test_a_forecast_of_standby_does_not_promise_a_megabyte_per_day():
    days = {"model": {"width": 8192}, "training": {"steps": 5000, "batch": 32}}
    run = run_from_plain(
        PLAIN | days | {"mode": "collective", "collective": {"recipe": "pretraining"}}
    )
    text = expected_traffic(run, NodeConfig(device="cpu", threads=64, upload_mbit_s=0.1))
    assert "are spares; up to 2.2 GB per day" in text


def test_a_forecast_of_standby_says_what_the_run_costs_on_fast_links():
    short = {"model": {"width": 1024}, "training": {"steps": 10, "batch": 4}}
    run = run_from_plain(PLAIN | short | {"collective": {"recipe": "fine-tuning"}})
    text = expected_traffic(run, NodeConfig(device="cpu", threads=1))
    assert "are spares" in text
    assert text.endswith("GB for the run at 1 Gbit/s")


def test_a_used_allowance_pauses_until_the_first_allowed_hour_of_next_month(tmp_path, monkeypatch):
    december_s = time.mktime((2026, 12, 30, 12, 0, 0, 0, 0, -1))
    monkeypatch.setattr(pausing, "unix_s", lambda: december_s)

    async def main():
        rates = Rates()
        rates.sent_bytes = 10**9
        allowance = Allowance(1.0, tmp_path, rates)
        async with started(tmp_path, allowance, schedule_hours=("9-17",)) as (service, _):
            return service.status()["seconds_left"]

    assert time.localtime(december_s + trio.run(main))[:5] == (2027, 1, 1, 9, 0)


def test_training_now_lasts_through_a_restart_but_not_into_the_next_day(tmp_path, monkeypatch):
    def set_hour(hour):
        now_s = time.mktime((2026, 6, 1, hour, 0, 0, 0, 0, -1))
        monkeypatch.setattr(pausing, "unix_s", lambda: now_s)

    async def main():
        set_hour(12)
        async with started(tmp_path, schedule_hours=("22-7",)) as (service, _):
            assert not service.train_now()["paused"]
            service.pause(None)
            assert service.resume()["paused"]
            service.train_now()
            service.configure(NodeConfig(schedule_hours=("21-7",)))
            assert service.status()["paused"]
            service.train_now()
        for hour, trains in ((20, True), (24 + 6, True), (24 + 7, False)):
            set_hour(hour)
            async with started(tmp_path, schedule_hours=("21-7",)) as (service, _):
                assert service.training_begun is trains

    trio.run(main)


def test_an_allowance_is_set_and_lifted_while_the_node_runs(tmp_path, monkeypatch):
    monkeypatch.setattr(pausing, "unix_s", lambda: MARCH_S)

    async def main():
        async with started(tmp_path, Allowance(None, tmp_path, rates := Rates())) as (service, _):
            for limit_gb, is_used_up in (
                (1.0, False),
                (0.5, True),
                (3.0, False),
                (2.0, True),
                (None, False),
            ):
                await rates.sending(10**9)
                service.configure(NodeConfig(traffic_gb_month=limit_gb))
                assert service.status()["paused"] is rates.is_exhausted is is_used_up

    trio.run(main)


def test_a_node_stops_yielding_to_a_program_that_is_no_longer_listed(tmp_path, monkeypatch):
    monkeypatch.setattr(pausing, "running_program", lambda _: "game")

    async def main():
        async with started(tmp_path, schedule_programs=("game",)) as (service, _):
            assert service.status()["paused"]
            service.configure(NodeConfig())
            await trio.sleep(2 * pausing.LOOK_EVERY_S)
            assert not service.status()["paused"]

    virtual_time.run(main)


def test_hidden_processes_count_on_the_gpu_and_cause_a_warning(tmp_path, monkeypatch, caplog):
    text = listing({os.getpid(): "9000 MiB", os.getppid(): "300 MiB"})
    monkeypatch.setattr(other_programs, "nvidia_smi", lambda *_: text)
    monkeypatch.setattr(psutil, "pids", lambda: [os.getpid()])
    assert other_programs.others_gpu_mb("auto") == 300

    async def main():
        async with started(tmp_path, schedule_programs=("game",)):
            assert "ProtectProc" in caplog.text

    trio.run(main)


def test_a_card_is_matched_by_its_uuid(monkeypatch):
    slow, fast = ({os.getppid(): size} for size in ("300 MiB", "2000 MiB"))

    def nvidia_smi(*words):
        return listing(fast) if "--id=GPU-f" in words else listing(slow, fast)

    monkeypatch.setattr(other_programs, "nvidia_smi", nvidia_smi)
    monkeypatch.setitem(
        gpu_memory._first_readings, "cuda", {"cuda:0": gpu_memory.Reading(1, 1, "f")}
    )
    assert other_programs.others_gpu_mb("cuda") == 2000

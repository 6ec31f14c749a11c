"""`murmura new`, `murmura plan` and the start message agree about a run."""

import json
import re
from dataclasses import replace

import pytest

from murmura.node import exit_codes
from murmura.node.commands.cli.entry import run as cli
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.job_time import duration_advice
from murmura.node.commands.create.members import efficiency_advice
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast.comparison import plans
from murmura.node.stored.forecast.equivalents import in_other_modes
from murmura.node.stored.forecast.hardware import FlopRate
from murmura.node.stored.forecast.traffic import expected_traffic
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.model import MixtureSpec
from murmura.protocols.shown import duration
from testkit.node.create.findings import findings

DENSE = HuggingFaceSpec(
    kind="huggingface",
    sha256="0" * 64,
    parameters=30_000_000,
    layers=6,
    width=256,
    vocabulary=8192,
    context=128,
)
MIXTURE = replace(DENSE, mixture=MixtureSpec(experts=8, active=2, parameters=6 * 8 * 3 * 256 * 512))
ONE_CORE = NodeConfig(device="cpu", threads=1)


def drafted(
    mode="collective", model=DENSE, *, tokens=10**9, has_weights=False, batch=32, **options
):
    stages = 3 * (mode == "pipeline")
    choices = Choices(name="t", mode=mode, stages=stages, tokens=tokens, batch=batch, **options)
    return draft_run(choices, findings(model, tokens=128_000, has_weights=has_weights))


@pytest.fixture
def planned(tmp_path, capsys):
    """Returns the forecast of `murmura plan` for a draft's own mode."""

    def planned(draft, flags, exit_code=0):
        (tmp_path / "run.toml").write_text(draft.text())
        assert cli(["plan", str(tmp_path / "run.toml"), *flags.split(), "--json"]) == exit_code
        printed = capsys.readouterr()
        return printed.err if exit_code else json.loads(printed.out)["plans"][0]

    return planned


@pytest.mark.parametrize("has_weights", [False, True])
@pytest.mark.parametrize("source", ["collective", "gossip", "moe"])
def test_other_modes_are_compared_with_the_tables_that_new_writes(source, has_weights):
    def written(mode):
        return drafted(mode, MIXTURE, has_weights=has_weights, members=3, batch=48).run()

    tables = {other.mode: other.table for other in in_other_modes(written(source))}
    assert tables == {
        mode: written(mode).table for mode in ("collective", "gossip", "moe", "pipeline")
    }


@pytest.mark.parametrize("mode", ["collective", "gossip"])
def test_plan_gives_the_time_that_new_states_for_the_same_options(planned, mode):
    options = {"members": 4, "tflops": (2.0,), "upload": 100e6 / 8}
    draft = drafted(mode, **options)
    (said,) = efficiency_advice(draft.run(), Choices(**options), findings(DENSE))
    plan = planned(draft, "--members 4 --tflops 2 --upload 100Mbit")
    assert f"the same loss {plan['speedup']:.1f} times as fast" in said
    said, *_ = duration_advice(draft.run(), Choices(**options), findings(DENSE))
    assert f"about {duration(plan['job_seconds'])} on 4 machines" in said


@pytest.mark.parametrize("mode", ["collective", "gossip", "pipeline", "moe"])
def test_a_node_announces_the_traffic_that_plan_gives(planned, monkeypatch, mode):
    monkeypatch.setattr(
        "murmura.node.stored.forecast.hardware.gpu_products", lambda _: ["Tesla T4"]
    )
    draft = drafted(mode, MIXTURE, tokens=10**11, members=3 * (mode == "moe"))
    plan = planned(draft, "--nodes 3 --gpu T4")
    day_gb = re.search(r"roughly ([\d.]+) GB per day", expected_traffic(draft.run(), ONE_CORE))[1]
    assert float(day_gb) == pytest.approx(2 * plan["sent_bytes_per_day"] / 1e9, abs=0.5)


@pytest.mark.parametrize("mode", ["collective", "gossip", "pipeline"])
def test_traffic_follows_the_average_row_and_not_the_longest(mode):
    run = drafted(mode).run()
    with_long_row = replace(run, model=run.model.with_context(4096))
    assert expected_traffic(with_long_row, ONE_CORE) == expected_traffic(run, ONE_CORE)


@pytest.mark.parametrize(
    ("mode", "options", "count"),
    [
        ("collective", {}, 3),
        ("collective", {"members": 2}, 2),
        ("collective", {"members": 2, "expect": 16}, 16),
        ("gossip", {"members": 2}, 2),
        ("pipeline", {"members": 6}, 6),
    ],
)
def test_a_node_assumes_the_members_that_the_run_was_created_for(mode, options, count):
    assert f"assuming {count} machines" in expected_traffic(
        drafted(mode, **options).run(), ONE_CORE
    )


@pytest.mark.parametrize("mode", ["collective", "gossip", "pipeline"])
def test_a_job_of_minutes_announces_its_total_and_no_daily_rate(mode):
    said = expected_traffic(drafted(mode, tokens=8192).run(), ONE_CORE)
    assert "for the run" in said
    assert "per day" not in said


def test_plan_takes_a_speed_and_a_memory_size_for_each_stage(planned):
    draft = drafted("pipeline", replace(DENSE, parameters=10**9)).with_keys(
        "pipeline", {"layers": [4, 1, 1]}
    )
    matched = planned(draft, "--tflops 4,1,1 --memory 32GB,8GB,8GB --upload 10Gbit")
    swapped = planned(draft, "--tflops 1,4,1 --memory 8GB,32GB,8GB --upload 10Gbit")
    assert (matched["nodes"], matched["fits"], swapped["fits"]) == (3, True, False)
    assert 3 < swapped["seconds"] / matched["seconds"] < 4
    assert swapped["limit"] == "the computation of stage 0"


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("--tflops 1,2", "this run has 3 stages"),
        ("--tflops 1 --tokens-per-second 1k", "only one of"),
        ("--tflops 1 --threads 2", "omit --threads"),
    ],
)
def test_plan_refuses_contradictory_hardware(planned, flags, problem):
    assert problem in planned(drafted("pipeline"), flags, exit_codes.USAGE)


def test_all_modes_are_compared_with_the_same_single_machine():
    run = drafted(model=replace(DENSE, tied=True)).run()
    found = plans(
        run, ONE_CORE, nodes=3, upload_bytes_s=1e9, seconds=0, compute=FlopRate.stated([1])
    )
    baselines = [plan.samples_per_second / plan.times_one_machine for plan in found.plans]
    assert baselines == pytest.approx([found.alone_samples_per_second] * 3)

"""What any sound plan satisfies, for typical jobs on typical machines."""

import itertools
import re
from dataclasses import replace

import pytest

from murmura.node.commands.cli import lending
from murmura.node.commands.cli.commands import train
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.digest import digest
from murmura.node.commands.create.job_time import duration_advice
from murmura.node.commands.create.streamed import check_disk
from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast import comparison
from murmura.node.stored.forecast.cards import card_named
from murmura.node.stored.forecast.comparison import best_plan, plans
from murmura.node.stored.forecast.hardware import FlopRate
from murmura.node.stored.forecast.job import download_bytes
from murmura.node.stored.forecast.joining import RunState
from murmura.node.stored.forecast.memory import resident_layers_max
from murmura.node.stored.forecast.plan import plan_for
from murmura.node.stored.forecast.requirements import Storage
from murmura.protocols.learning.notes import Level, Topic
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.shown import size_text
from murmura.swarm.inputs.models.footprint import trained_parameters, whole
from testkit.catalogue.plans import GROUP, JOBS, MACHINES, cell, machine_with, plan

CELLS = pytest.mark.parametrize(("job", "machine"), list(itertools.product(JOBS, MACHINES)))
LARGE = JOBS["8B, 10,000 instructions"]
MIXTURE = JOBS["30B mixture, 10,000 instructions"]
LABELS = JOBS["0.5B, 20,000 labelled texts"]
FAQ = JOBS["0.5B, a FAQ of 100 rows"]
NEW = JOBS["150M from scratch, 3B tokens"]


def warnings(planned, topic):
    return " ".join(n for n in planned.notes if (n.topic, n.level) == (topic, Level.WARNING))


def screen(planned):
    return "\n".join(digest(planned.run, "", planned.notes))


@CELLS
def test_a_plan_fits_and_sees_its_data(job, machine):
    planned = cell(job, machine)
    assert plan_for(planned.run, planned.hardware, planned.machines).fits
    assert 1 <= planned.passes <= (21 if planned.run.teaches_facts else 5)
    assert planned.run.training.steps >= 30
    assert ("--hours" in warnings(planned, Topic.TIME)) == (planned.seconds > 4 * 3600)


@CELLS
def test_train_shows_the_settings_and_warnings_with_its_own_options(job, machine):
    planned = cell(job, machine)
    shown = screen(planned)
    assert all(n.partition("`")[0] in shown for n in planned.notes if n.level is Level.WARNING)
    assert re.search(rf"pass.* (AdamW|Muon) .* {planned.run.optimizer.lr:g}\.\nTime.*Disk", shown)
    flags = {flag for param in train.command.params for flag in param.opts + param.secondary_opts}
    assert set(re.findall(r"--[a-z-]+", shown)) <= flags
    assert all(code.startswith("--") for code in re.findall("`(.*?)`", shown))


@pytest.mark.parametrize("job", JOBS)
@pytest.mark.parametrize(
    ("worse", "better"), [("CPU", "4090"), ("T4", "4090"), ("3060", "4090"), ("3060", GROUP)]
)
def test_better_hardware_never_gives_a_worse_plan(job, worse, better):
    before, after = cell(job, worse), cell(job, better)
    if better != GROUP and after.machines > 1:  # the same number of each kind
        after = plan(JOBS[job], MACHINES[better], members=before.machines)
    assert round(after.passes, 1) >= round(before.passes, 1)
    assert after.model.base_bits >= before.model.base_bits
    assert better == GROUP or after.machines <= before.machines
    is_faster = after.seconds / after.passes < before.seconds / before.passes
    assert is_faster or "no sooner than one" in warnings(after, Topic.MEMBERS)


@pytest.mark.parametrize(
    ("job", "machines"), [("30B mixture", 1), ("32B", 1), ("70B", 3), ("235B mixture", 6)]
)
def test_gaming_pcs_stream_what_their_cards_cannot_hold(job, machines):
    planned = cell(f"{job}, 10,000 instructions", "3060")
    assert planned.machines == machines
    assert "streams frozen layers from host memory" in screen(planned)


def test_a_streamed_mixture_gets_a_batch_that_hides_the_bus():
    resident, streamed = (plan(MIXTURE, MACHINES[gpu]).run.training for gpu in ("4090", "3060"))
    assert streamed.batch >= 2 * resident.batch
    assert streamed.steps >= 200
    assert plan(MIXTURE, MACHINES["3060"], batch=4).run.training.batch == 4


@pytest.mark.parametrize(("rows", "mode"), [(2000, "pipeline"), (200_000, "collective")])
def test_members_stream_if_the_job_repays_the_whole_download(rows, mode):
    planned = plan(replace(MIXTURE, rows=rows), MACHINES["3060"], members=4, upload=20e6 / 8)
    assert planned.run.mode == mode
    streamed = plan(replace(MIXTURE, rows=rows), MACHINES["3060"]).run
    hardware = planned.hardware
    link = {"nodes": 4, "upload_bytes_s": hardware.upload_bytes_s, "seconds": 0}
    found = plans(streamed, NodeConfig(), compute=hardware.compute, memory=hardware.memory, **link)
    assert best_plan(found, streamed).mode == mode


def test_too_little_memory_or_disk_for_streaming_is_refused_with_the_amounts():
    small = machine_with("3060", gigabytes=8)
    with pytest.raises(ConfigError, match=r"GB on the host, streaming.*and 6.8 GB on the host"):
        plan(MIXTURE, small, mode="collective")
    run = plan(MIXTURE, MACHINES["3060"]).run
    found = MIXTURE.findings(replace(MACHINES["3060"], free_disk_bytes=50 * 10**9))
    check_disk(run, found, downloads=False)
    with pytest.raises(ConfigError, match=r"15.4 GB for its frozen layers and 61.1 GB.*has 50.0"):
        check_disk(run, found, downloads=True)


def test_a_refusal_names_the_option_that_limits_the_memory():
    with pytest.raises(ConfigError, match="--gpu-memory SIZE"):
        plan(LARGE, MACHINES["3060"], gpu_memory=1 << 30, mode="collective")
    limited = replace(machine_with("", gigabytes=1), has_memory_limit=True)
    with pytest.raises(ConfigError, match=r"--memory-max-mb MB`$"):
        plan(LARGE, limited, mode="collective")


def test_stages_save_no_download_of_a_model_in_one_file():
    small = JOBS["1.7B, 500 instructions"]
    whole, split = (plan(small, MACHINES["3060"], stages=n).run for n in (0, 4))
    assert download_bytes(split) >= download_bytes(whole)
    assert download_bytes(plan(MIXTURE, MACHINES["3060"], stages=4).run) < 21e9


def test_a_joiner_counts_the_layers_that_it_must_map(tmp_path):
    run = plan(LARGE, MACHINES["4090"]).run
    small, large = (NodeConfig(device="cpu", memory_max_mb=mb) for mb in (6000, 18_000))
    assert Storage.of(run, small, tmp_path).working_bytes == pytest.approx(13.96e9, rel=0.01)
    assert 0 < resident_layers_max(run, small) < run.model.layers
    assert resident_layers_max(run, small) < resident_layers_max(run, large)


def test_the_gpu_decides_the_plan_and_not_the_cpu_beside_it():
    runs = [plan(LARGE, machine_with("4090", cores=cores)).run for cores in (2, 64)]
    runs.append(plan(LARGE, machine_with(""), gpu="4090").run)
    assert len({run.run_id for run in runs}) == 1
    assert runs[0].training.passes > 1


@pytest.mark.parametrize("options", [{}, {"stages": 2}, {"mode": "gossip"}])
@pytest.mark.parametrize("gpu", ["T4", "4090"])
def test_hours_are_those_of_the_gpu(gpu, options):
    assert plan(LARGE, MACHINES[gpu], hours=5, **options).seconds == pytest.approx(
        5 * 3600, rel=0.1
    )


def test_several_gpus_in_a_machine_add_up():
    one = MACHINES["4090"]
    two = replace(one, memory=replace(one.memory, devices=2))
    assert plan(LARGE, two, passes=3).seconds < 0.6 * plan(LARGE, one, passes=3).seconds


def test_a_shortened_run_says_how_many_rows_it_sees():
    assert "only 5,000 of 10,000" in screen(plan(LARGE, MACHINES["T4"], passes=0.5, batch=8))


@pytest.mark.parametrize(
    ("job", "options", "adapters", "merged"),
    [
        (LABELS, {}, True, True),
        (LABELS, {"stages": 2}, True, True),
        (LABELS, {"rank": 8}, True, False),
        (LABELS, {"all_weights": True}, False, False),
        (LABELS, {"optimizer_bits": 8}, False, False),
        (LARGE, {}, True, False),
        (FAQ, {}, False, False),
        (JOBS["0.5B, 100,000 chats"], {}, False, False),
    ],
)
def test_adapters_are_the_default_and_merged_where_all_weights_fit(job, options, adapters, merged):
    model = plan(job, MACHINES["4090"], **options).model
    assert (bool(model.lora), model.merged) == (adapters, merged)


def test_all_weights_are_never_replaced_by_adapters():
    with pytest.raises(ConfigError, match=r"(?s)with --all-weights.*--lora 16"):
        plan(LARGE, MACHINES["4090"], all_weights=True, mode="collective")
    with pytest.raises(ConfigError, match="only adapters"):
        plan(JOBS["1B, 10,000 pairs"], MACHINES["4090"], all_weights=True)


@pytest.mark.parametrize(("has_bitsandbytes", "bits"), [(True, 4), (False, 8)])
def test_a_gpu_gets_the_slow_8_bit_base_only_if_it_must(has_bitsandbytes, bits):
    machine = replace(machine_with("4080"), has_bitsandbytes=has_bitsandbytes)
    assert plan(LARGE, machine).model.base_bits == bits


@pytest.mark.parametrize(
    ("job", "rate", "remark"),
    [
        (NEW, 3e-4, "below the default for Muon"),
        (NEW, 0.01, ""),
        (LABELS, 1e-5, "below the default for AdamW on adapters"),
        (FAQ, 0.01, "above the default for AdamW on all weights"),
    ],
)
def test_a_rate_far_from_the_default_draws_a_warning(job, rate, remark):
    planned = plan(job, MACHINES["4090"], lr=rate)
    warning = warnings(planned, Topic.OPTIMIZER)
    assert remark in warning if remark else not warning
    assert f"the default is {plan(job, MACHINES['4090']).run.optimizer.lr:g}" in screen(planned)


@pytest.mark.parametrize(("job", "helps"), [(LARGE, True), (FAQ, False)])
def test_it_says_when_a_second_machine_would_not_help(job, helps):
    assert ("would not help" in screen(plan(job, MACHINES["3060"]))) != helps


@pytest.mark.parametrize(("job", "warns"), [(FAQ, True), (LABELS, False)])
def test_it_warns_of_too_small_a_disk(job, warns):
    planned = plan(job, replace(MACHINES["4090"], free_disk_bytes=5 * 10**9))
    assert ("only 5.0 GB free" in warnings(planned, Topic.DISK)) == warns


@pytest.mark.parametrize("job", [LARGE, NEW])
@pytest.mark.parametrize("mbit", [5, 1000])
def test_plan_compares_with_the_pipeline_that_new_writes(job, mbit):
    options = {"upload": mbit * 1e6 / 8, "passes": 2}
    whole = plan(job, MACHINES["4090"], members=4, **options)
    split = plan(job, MACHINES["4090"], stages=4, **options)
    compared = plans(
        whole.run,
        NodeConfig(),
        nodes=4,
        upload_bytes_s=options["upload"],
        seconds=0,
        compute=whole.hardware.compute,
    )
    (row,) = (row for row in compared.plans if row.mode == "pipeline")
    assert row.seconds == pytest.approx(plan_for(split.run, split.hardware, 4).seconds, rel=0.02)


@pytest.mark.parametrize(
    ("options", "seconds", "said"),
    [
        ({"stages": 3}, 600, "newest complete copy"),
        ({}, 600, "in reserve"),
        ({"mode": "gossip"}, 0, "not needed"),
    ],
)
def test_only_a_run_that_can_wait_for_members_gets_a_failover(options, seconds, said):
    planned = plan(LARGE, MACHINES["4090"], failover=10, **options)
    assert planned.run.deadlines.failover_s == seconds
    assert said in screen(planned)


@pytest.mark.parametrize(
    ("rows", "options", "steps", "batch"),
    [
        (12, {"all_weights": True}, 60, 4),
        (5, {"all_weights": True}, 60, 4),
        (40, {"all_weights": True}, 200, 4),
        (12, {"all_weights": True, "members": 2}, 60, 8),
        (12, {"rank": 16}, 120, 4),
    ],
)
def test_all_weights_learn_few_facts_in_half_the_steps_of_adapters(rows, options, steps, batch):
    training = plan(replace(FAQ, rows=rows), MACHINES["4090"], **options).run.training
    assert (training.steps, training.batch) == (steps, batch)


def test_join_forecasts_the_disk_as_train_does(monkeypatch):
    monkeypatch.setattr(lending, "job_seconds", lambda *_: 30.0)  # as on that card
    planned = plan(FAQ, MACHINES["4090"])
    needs = next(
        lending._costs(planned.run, RunState(), NodeConfig(), Storage(0, checkpoint_bytes=1))
    )
    size = re.search(r"Disk: about (.* GB)", needs)[1]
    assert any(size in note for note in planned.notes if note.topic is Topic.DISK)


def test_plan_forecasts_the_disk_as_train_does():
    planned = plan(FAQ, MACHINES["4090"])
    machine = {"compute": planned.hardware.compute, "memory": planned.hardware.memory}
    found = plans(planned.run, NodeConfig(), nodes=1, upload_bytes_s=2.5e6, seconds=0, **machine)
    said = f"Disk: about {size_text(found.disk_bytes)} for the run"
    assert any(said in note for note in planned.notes if note.topic is Topic.DISK)


def test_a_plan_for_a_stated_speed_does_not_read_this_machines_memory(monkeypatch):
    monkeypatch.setattr(comparison, "local_memory", lambda _: pytest.fail("it may query a GPU"))
    planned = plan(FAQ, MACHINES["4090"])
    stated = {"upload_bytes_s": 2.5e6, "compute": planned.hardware.compute}
    assert plans(planned.run, NodeConfig(), nodes=1, seconds=0, **stated).disk_bytes


def test_join_and_plan_count_the_file_of_streamed_layers(monkeypatch):
    planned = plan(MIXTURE, MACHINES["3060"])

    def gigabytes(machine):
        monkeypatch.setattr(lending, "local_memory", lambda _: machine.memory)
        storage = Storage(0, checkpoint_bytes=1)
        needs = next(lending._costs(planned.run, RunState(), NodeConfig(), storage))
        stated = {"compute": planned.hardware.compute, "memory": (machine.memory,)}
        found = plans(planned.run, NodeConfig(), nodes=1, upload_bytes_s=2.5e6, seconds=0, **stated)
        return float(re.search(r"Disk: about (.*) GB", needs)[1]), found.disk_bytes / 1e9

    # A resident model has a cache of all its quantized weights instead.
    assert gigabytes(MACHINES["3060"]) == pytest.approx((25.1, 25.1), abs=0.1)
    assert gigabytes(MACHINES["4090"]) == pytest.approx((26.8, 26.8), abs=0.1)


def test_join_forecasts_the_disk_for_the_largest_download():
    run = plan(FAQ, MACHINES["4090"], stages=3, rank=16).run
    storage = Storage(10**9, checkpoint_bytes=0, download_bytes_max=3 * 10**9)
    needs = next(lending._costs(run, RunState(), NodeConfig(), storage))
    assert needs.endswith("Download: 1.0 GB to 3.0 GB, and the data. Disk: about 3.0 GB.")


def test_a_pipeline_packs_as_many_rows_as_its_cards_and_links_repay():
    def rows(gpu, mbit_s):
        options = {"rank": 16, "base_bits": 4, "upload": mbit_s * 1e6 / 8, "no_copies": True}
        planned = plan(MIXTURE, MACHINES[gpu], stages=3, **options)
        return pipeline_of(planned.run).samples

    assert 1 < rows("4090", 20) < rows("4090", 1000)
    assert rows("CPU", 1000) == 1
    assert not plan(FAQ, MACHINES["4090"], stages=2, rank=16).run.table.packed  # it rehearses


def home_pipeline(rows, mbit_s, **options):
    job = replace(JOBS["1B mixture, 5,000 instructions"], rows=rows)
    return plan(job, MACHINES["3060"], stages=3, rank=16, upload=mbit_s * 1e6 / 8, **options)


def test_packing_does_not_depend_on_the_divisors_of_the_usual_batch():
    runs = [home_pipeline(rows, 1000).run for rows in range(1500, 2300, 100)]
    assert len({run.training.batch for run in runs}) > 3
    assert all(pipeline_of(run).samples > 1 for run in runs)
    assert home_pipeline(2000, 1000, batch=19).run.training.batch == 19


def test_the_forecast_for_a_model_on_the_hub_says_that_it_omits_the_download():
    planned = plan(LARGE, MACHINES["4090"])
    on_hub = replace(planned.model, hub=LARGE.model, revision="0" * 40)
    found = LARGE.findings(MACHINES["4090"])
    for model, downloads in ((planned.model, False), (on_hub, True)):
        notes = duration_advice(replace(planned.run, model=model), Choices(), found)
        assert any("download" in note for note in notes) == downloads


def test_a_large_mixture_has_small_adapters_and_fits_one_card():
    planned = plan(MIXTURE, MACHINES["4090"])
    assert (planned.machines, planned.model.lora.rank) == (1, 16)
    assert trained_parameters(planned.model, whole(planned.model)) <= 100e6


def test_a_mixture_is_forecast_by_the_weights_that_it_reads():
    run = plan(MIXTURE, MACHINES["3060"], stages=3).run
    card = card_named("3060")
    fast, slow = (
        FlopRate.of_gpu(replace(card, gb_s=gb_s)).speed(run, 1e9).part_rates[1]
        for gb_s in (900, 100)
    )
    assert fast > 2 * slow

"""The utilization benchmark's arithmetic, and its scenario on a small model."""

from dataclasses import replace

import pytest

from benchmarks.utilization.__main__ import AT_LEAST, AT_MOST, verdict_on, write_case
from benchmarks.utilization.daemons import measure
from benchmarks.utilization.records import Record, missed_rounds, steady_figures


def peer_records(rounds):
    """Rounds of 10 s, of which 9 are training. Both parts are written after every 20th."""
    records = [Record(kind="first_step", at_s=0.0)]
    for n in range(1, rounds + 1):
        totals = {"training_s": 9.0 * n, "samples": 50 * n, "blocking_cpu_s": 0.2 * n}
        written = 10**9 * ((n + 18) // 20)
        records.append(
            Record(kind="round", at_s=10.0 * n, version=n, written_bytes=written, **totals)
        )
        if n % 20 == 1:
            records += [
                Record(kind="checkpoint", at_s=10 * n + 1, part=p) for p in ("outer", "own")
            ]
    return records


def test_the_steady_figures_cover_one_whole_checkpoint():
    assert steady_figures(peer_records(21), 50_000_000, settle_s=60) is None
    assert steady_figures(peer_records(30), 50_000_000, settle_s=60) == pytest.approx(
        {
            "utilization": 0.9,
            "blocking_cpu_seconds_per_100m": 0.4,
            "codec_cpu_seconds_per_100m": 0.0,
            "disk_gb_per_hour": 18.0,
            "samples_per_second": 5.0,
            "round_seconds": 10.0,
            "checkpoint_spacing_seconds": 200.0,
        }
    )


def test_missed_rounds_end_with_the_last_state_before_the_first_step():
    events = [("resumed", 3), ("adopted", 6), ("adopted", 7), ("first_step", 8), ("adopted", 12)]
    returned = [Record(kind=k, at_s=float(v), version=v) for k, v in events]
    assert missed_rounds(returned, peer_records(15)) == 4


def test_every_bound_can_be_missed():
    bounds = AT_LEAST | AT_MOST
    assert not verdict_on(bounds).failures
    for key in bounds:
        worse = bounds[key] * (0.99 if key in AT_LEAST else 1.01)
        assert verdict_on(bounds | {key: worse}).failures
    assert verdict_on(bounds | {"disk_gb_per_hour": 0.0}).failures


@pytest.mark.slow
@pytest.mark.process
def test_the_scenario_runs_on_a_small_model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("u")
    sizes = {"vocab_size": 512, "hidden_size": 64, "intermediate_size": 128}
    case = write_case(folder, sizes | {"num_hidden_layers": 2, "num_attention_heads": 2})
    case = replace(case, sample_s=0.02, settle_s=10.0, flags=("--checkpoint-every-s", "5"))
    found = measure(folder, case)
    assert 0 < found["utilization"] <= 1
    assert found["join_download_ratio"] >= 4
    assert found["restart_bytes_per_parameter"] > 0

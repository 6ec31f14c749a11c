"""The arithmetic behind the figures of `benchmarks.home_pipeline`."""

import pytest

from benchmarks.home_pipeline import model
from benchmarks.home_pipeline.scenarios import copy_figures
from benchmarks.home_pipeline.team import Reading


def test_the_best_cut_follows_the_speeds():
    speeds = 30, 15, 15
    ideal_s = model.stage_seconds(model.LAYERS, is_last=True, tflops=sum(speeds))
    assert ideal_s == pytest.approx(6 * 32e9 * 512 / 60e12, rel=0.01)
    assert ideal_s <= model.best_step_seconds(speeds, 1000) / 1000 < 1.02 * ideal_s
    assert model.step_seconds((22, 22, 20), speeds, 1000) / 1000 > 1.3 * ideal_s


def test_the_slowest_upload_and_its_late_start_decide_the_loss_on_a_crash():
    def reading(minute):
        sending_s = max(0, 60 * minute - 30)
        sections = [
            {"copy_size_bytes": 30e6, "copy_recipients": 2, "copy_sent_bytes": rate * sending_s}
            for rate in (1e5, 2e5)
        ]
        return Reading(60 * minute, minute, 0, sections)

    figures = copy_figures(reading(0), reading(1), reading(4))
    assert figures["minutes_lost_on_crash"] == pytest.approx(2 * 10.5 + 2)
    assert figures["copy_link_share"] == pytest.approx(0.08)

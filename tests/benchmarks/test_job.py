"""The benchmark of whole jobs, with a tiny model."""

import json
import tempfile
from pathlib import Path

import pytest

from testkit.swarm.huggingface.families import write_family


@pytest.mark.slow
@pytest.mark.process
def test_a_daemon_and_two_stages_run_from_new_to_an_export_that_peft_scores(tmp_path):
    pytest.importorskip("trl", reason="the extra `benchmarks` is not installed")
    from benchmarks.job import tuning

    rows = [
        json.dumps({"question": f"What is {n} + 1?", "answer": f"It is {n + 1}."})
        for n in range(100)
    ]
    (tmp_path / "train.jsonl").write_text("\n".join(rows[:60]))
    (tmp_path / "test.jsonl").write_text("\n".join(rows[60:]))
    model = str(write_family("smollm2", tmp_path / "model", pad_token_id=None))  # no untrained row
    with tempfile.TemporaryDirectory() as folder:  # sockets need a short path
        found = tuning.figures(Path(folder), tmp_path, ("job", "stages"), 60, model)
    for name in ("job", "stages"):
        assert found[f"{name}_test_loss"] < found["untuned_test_loss"]
        assert 0 < found[f"{name}_first_step_seconds"] <= found[f"{name}_seconds"]
    work = {
        name: found[f"{name}_seconds"] * found[f"{name}_core_gflops"] for name in ("job", "stages")
    }
    assert found["stages_to_one_on_equal_cores"] == pytest.approx(work["job"] / work["stages"])

"""The figures of `benchmarks.pretraining`. tests/benchmarks/test_shards.py runs its daemons."""

import random

import pytest

from benchmarks.pretraining.steps import Step, tokens_repeated, wait_share
from testkit.journeys.steps import WORDS


def test_repeats_are_counted_and_the_first_wait_is_not():
    steps = [Step(0.0, 9.0, [("a", 5), ("b", 7)]), Step(10.0, 1.0, [("a", 5), ("c", 7)])]
    assert tokens_repeated(steps) == 5
    assert wait_share(steps) == 0.1


@pytest.mark.slow
def test_the_recipe_is_compared_on_a_short_text(tmp_path, monkeypatch):
    pytest.importorskip("transformers", reason="the extra `huggingface` is not installed")
    from benchmarks.pretraining import recipe

    assert recipe.speedup(3.5, 3.0, 4.0) == pytest.approx(2**1.5)
    assert recipe.speedup(2.0, 3.0, 4.0) == 1.0
    monkeypatch.setenv("MURMURA_STATE_DIR", str(tmp_path / "state"))
    (text := tmp_path / "words").write_text(" ".join(random.Random(0).choices(WORDS, k=30_000)))
    recipe.write_inputs(tmp_path, text)
    found = recipe.compare(tmp_path, width=32, tokens=32_768, seed=1)
    assert found["loss_at_half"] < found["earlier_loss"]

"""What a model writes while it is trained: short, from a beginning that it was not trained on, and the same each time."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from pathlib import Path

import pytest

from murmura.protocols.run import ByteTransformerSpec, run_from_plain
from murmura.swarm.inputs.data.legacy.documents import read_documents
from murmura.swarm.training.learner import sample
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.sample import Sample, beginning, write_sample
from murmura.swarm.training.learner.task import open_task

LETTER = "Dear friend, the geese fly south again. Yours, Ann\n"


@pytest.fixture(autouse=True)
def _has_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """However busy the machine is."""
    monkeypatch.setattr(sample, "SECONDS_MAX", math.inf)


class Endless:
    """Writes as long as it is asked to."""

    def written(self, prompt: str, *, length: int, seed: int | None = None) -> Iterator[str]:
        return iter(itertools.cycle([prompt, "\n "]))


@pytest.mark.parametrize(
    ("text", "found"),
    [("", ""), ("end. Dear friend, the ge", "Dear friend, the"), ("\nab cd", "ab cd"), ("一" * 90, "一" * 48)],
)  # fmt: skip
def test_it_goes_on_from_whole_words(text: str, found: str) -> None:
    assert beginning(text) == found


def test_who_writes_slowly_writes_less(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sample, "SECONDS_MAX", 0.0)
    assert write_sample(Endless(), "Ann") == Sample("Ann", "Ann…")


def test_a_model_over_bytes_writes_when_it_is_looked_at(tmp_path: Path) -> None:
    (tmp_path / "letters.txt").write_text(LETTER * 100)
    found = read_documents(str(tmp_path), bytes_max=1 << 20)
    run = run_from_plain(
        {
            "name": "letters",
            "mode": "collective",
            "data": {"kind": "documents", "pattern": str(tmp_path), "sha256": found.sha256},
            "model": {"layers": 1, "width": 16, "heads": 1, "context": 16},
            "training": {"batch": 4},
        }
    )
    assert isinstance(run.model, ByteTransformerSpec)
    task = open_task(run)
    learner = Learner(run, task, task.batches(0, salt=b"x"), seed=0)
    assert learner.evaluate().sample is None
    looked = learner.evaluate(writes=True).sample
    assert looked is not None
    assert looked.prompt in " ".join(2 * LETTER.split())
    assert 0 < len(looked.text) <= sample.LENGTH_BYTES
    assert learner.hosted.module.training
    assert learner.evaluate(writes=True).sample is None, "it has just written"
    learner.trained = run.training.steps
    assert learner.evaluate_on(learner.flat.clone(), writes=True).sample == looked

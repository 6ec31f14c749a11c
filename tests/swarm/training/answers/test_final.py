"""A run's final score is measured once for each final model, and never holds the run up."""

from dataclasses import replace

import pytest
import trio

from murmura.protocols.learning.answers import Answers, Score
from murmura.swarm.training.answers.final import FinalScore, whole_run_seconds
from murmura.swarm.training.answers.stored import stored_answers
from testkit import virtual_time
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder

pytestmark = pytest.mark.trio


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    return new(write_rows(folder / "faq.jsonl", faq(40)), make_folder(folder / "model"))


def scores(run, folder, results):
    """Return the score that is shown for each final model, which is measured as `results` says."""
    model, shown = None, []

    async def measure():
        await trio.lowlevel.checkpoint()
        if isinstance(results[model], Exception):
            raise results[model]
        return results[model]

    async def main():
        nonlocal model
        score = FinalScore(run, folder, lambda: model)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(score.run, measure)
            for name in results:
                model = name
                while score.pending:  # noqa: ASYNC110 - as `murmura status` does
                    await trio.sleep(0.1)
                shown.append(score.answers)
            nursery.cancel_scope.cancel()

    virtual_time.run(main)
    return shown


def test_another_final_model_is_scored_again_and_a_failure_leaves_no_old_score(run, tmp_path):
    first, second = (Answers(200, Score(9, right, 40)) for right in (9, 5))
    results = {"a": first, "b": second, "c": MemoryError()}
    assert scores(run, tmp_path, results) == [first, second, None]
    assert stored_answers(tmp_path, run, 200) is None
    assert scores(run, tmp_path, {"c": first}) == [first]
    assert scores(run, tmp_path, {"c": second}) == [first]
    assert stored_answers(tmp_path, run, 200) == first
    assert stored_answers(tmp_path, run, 199) is None
    assert stored_answers(tmp_path, replace(run, seed=1), 200) is None


def test_a_node_that_resumes_near_the_end_gets_the_time_of_the_whole_run(run):
    assert whole_run_seconds(run, 30.0, 10) == whole_run_seconds(run, 600.0, 200) == 600.0
    assert whole_run_seconds(run, 0.0, 0) == 0.0

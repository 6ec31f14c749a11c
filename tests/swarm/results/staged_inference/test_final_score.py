"""A pipeline's final score outlasts a short failure of a stage."""

from unittest import mock

import pytest
import trio

from murmura.protocols.staged_inference.route import GenerationError
from murmura.swarm.results.staged_inference.samples import reading_of, retried
from testkit import virtual_time


def scored_after(failures):
    score = mock.Mock(side_effect=[*[GenerationError("no host")] * failures, "score"])
    return virtual_time.run(trio.to_thread.run_sync, retried, score)


def test_it_is_tried_three_times():
    assert scored_after(2) == "score"
    with pytest.raises(GenerationError):
        scored_after(3)


@pytest.mark.parametrize(("worst", "is_exact"), [(0.6, True), (0.8, None), (4.7, False)])
def test_losses_settle_an_answer_only_if_they_prove_the_likeliest_token(worst, is_exact):
    assert reading_of([0.5, worst], mock.Mock(vocabulary=100, processors=())).is_exact is is_exact
    assert reading_of([0.5, worst], mock.Mock(vocabulary=100, processors=[min])).is_exact is None

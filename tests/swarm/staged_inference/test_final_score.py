"""A pipeline's final score outlasts a short failure of a stage."""

from unittest import mock

import pytest
import trio
from trio.testing import MockClock

from murmura.protocols.staged_inference.route import GenerationError
from murmura.swarm.staged_inference.samples import retried


def scored_after(failures):
    score = mock.Mock(side_effect=[*[GenerationError("no host")] * failures, "score"])
    return trio.run(retried, score, clock=MockClock(autojump_threshold=0))


def test_it_is_tried_three_times():
    assert scored_after(2) == "score"
    with pytest.raises(GenerationError):
        scored_after(3)

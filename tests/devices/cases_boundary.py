"""A stage on a GPU encodes its results there."""

from __future__ import annotations

import pytest
import torch

from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.transfer.boundary import Boundary
from murmura.swarm.pipeline.transfer.shapes import output_spec
from murmura.swarm.runtime.hosting.compute import ComputeThread
from testkit.swarm.pipeline.transfer.samples import run_with
from tests.devices.card import NAME


@pytest.mark.parametrize(("kind", "error"), [("bfloat16", 0.01), ("int8", 0.02), ("int4", 0.15)])
def test_results_leave_the_device_encoded_unless_it_is_full(card, kind, error):
    run = run_with(kind, dtype="float32")
    boundary = Boundary(run, ComputeThread("never started"))
    output = HostedStage(run, 0, NAME).forward(torch.arange(32, dtype=torch.uint8).view(2, 16))
    expected = output.cpu()
    card.reset()
    sent = boundary.off_device(output)
    assert isinstance(sent, tuple)
    assert card.calls
    arrived = boundary.unpack_untrusted(sent, output_spec(run, 0, 1), "input")
    assert (arrived - expected).norm() < error * expected.norm()

    card.allocation_max = 0
    assert torch.equal(boundary.off_device(output), expected)

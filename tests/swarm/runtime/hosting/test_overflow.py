"""A step that cannot be is undone."""

from __future__ import annotations

import pytest
import torch

from murmura.protocols.run import AdamWSpec
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.hosting.module import HostedModule


@pytest.mark.parametrize("rate", [1e38, 1e300])
def test_a_step_that_overflows_is_undone_as_a_whole(rate: float) -> None:
    hosted = HostedModule(torch.nn.Linear(4, 3), AdamWSpec())
    hosted.apply(torch.ones_like(hosted.flat), rate=1e-3)
    before = hosted.snapshot()
    with torch.no_grad():
        hosted.flat.mul_(1e30)
    huge = hosted.snapshot()
    with pytest.raises(NonFiniteError, match="overflows"):
        hosted.apply(torch.ones_like(hosted.flat), rate=rate)
    after = hosted.snapshot()
    assert all(torch.equal(after[name], tensor) for name, tensor in huge.items())
    hosted.load(before)
    hosted.apply(torch.ones_like(hosted.flat), rate=1e-3)
    assert hosted.version == 2


def test_a_step_together_with_others_is_undone_too() -> None:
    sound, huge = modules = [HostedModule(torch.nn.Linear(4, 3), AdamWSpec()) for _ in range(2)]
    with HostedModule.stepping_together(modules):
        sound.apply(torch.ones_like(sound.flat), rate=1e-3)
    huge.flat.detach().fill_(1e38)  # which the earlier bound does not cover
    with HostedModule.stepping_together(modules):
        sound.apply(torch.ones_like(sound.flat), rate=1e3)
        with pytest.raises(NonFiniteError, match="overflows"):
            huge.apply(torch.ones_like(huge.flat), rate=1e3)
    assert (sound.version, huge.version) == (2, 0)
    assert huge.flat.eq(1e38).all()

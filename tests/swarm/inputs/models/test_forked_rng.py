"""Building a model leaves torch's generator as it was, and cannot deadlock on it."""

from types import SimpleNamespace

import torch

from murmura.swarm.inputs.models import initial


def test_the_state_is_restored_and_is_touched_only_under_the_lock(monkeypatch):
    locked = []

    def watched(function):
        def call(*arguments):
            locked.append(initial._RNG_STATE.locked())
            return function(*arguments)

        return call

    generator = torch.default_generator
    before = generator.get_state()
    seeding = SimpleNamespace(
        manual_seed=watched(generator.manual_seed), get_state=generator.get_state
    )
    monkeypatch.setattr(torch, "default_generator", seeding)
    for name in "get_rng_state", "set_rng_state":
        monkeypatch.setattr(torch, name, watched(getattr(torch, name)))
    with initial.forked_rng(3):
        assert torch.rand(1) == torch.rand(1, generator=torch.Generator().manual_seed(3))
    assert locked == [True] * 3
    assert torch.equal(torch.default_generator.get_state(), before)

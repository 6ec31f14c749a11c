"""A subclass of `WholeModelMode` overrides its documented hooks."""

import pytest
import torch
from safetensors.torch import load_file

from murmura.swarm.gossip import mode as gossip
from testkit.node.collective_runs import finished, play, until
from testkit.node.short_runs import start, write_run

pytestmark = pytest.mark.trio

SEED = 7


class Overriding(gossip.GossipMode):
    _seed = SEED

    async def _open_model(self, learner, resources):
        return await super()._open_model(learner, resources=resources)

    def _build_learner(self, task, batches, wanted, spare_bytes, speedups):
        learner = super()._build_learner(task, batches, wanted, spare_bytes, speedups)
        self.initial = learner.hosted.parameters()
        return learner

    async def _write(self, path, model, options):
        model = gossip.StoredModel(model.step, self.initial, {"models": 5})
        return await super()._write(path, model, options)


def test_a_mode_chooses_its_seed_and_what_it_exports(tmp_path, monkeypatch):
    monkeypatch.setattr(gossip, "GossipMode", Overriding)
    write_run(tmp_path, "gossip", steps=2)

    async def script(world):
        _, service = await start(world, "one")
        await until(service, finished)
        facts = await service.export(tmp_path / "model", {})
        assert (facts["step"], facts["models"]) == (2, 5)
        expected = dict(service._mode._local.task.build(SEED).named_parameters())
        torch.testing.assert_close(load_file(tmp_path / "model"), expected)

    play(tmp_path, script)

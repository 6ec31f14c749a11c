"""Modes that were written against each released form of `WholeModelMode` train and export."""

import pytest
import torch
from safetensors.torch import load_file

from murmura.swarm.gossip import mode as gossip
from murmura.swarm.gossip.models import Models
from testkit.node.collective_runs import finished, play, until
from testkit.node.short_runs import start, write_run

pytestmark = pytest.mark.trio

SEED = 7


class CallsEarlier(gossip.GossipMode):
    async def _open_model(self, task, batches, resources):
        compute = resources.compute
        learner = await compute.run_own(
            self._build_learner, task, batches, SEED, compute.device, compute.room_bytes
        )
        self.initial = learner.hosted.parameters()
        return Models(learner, self._spec)

    async def export(self, path, options):
        return await self._write(path, lambda: self.initial, options, step=2, models=5)


class OverridesEarlier(gossip.GossipMode):
    async def _open_model(self, task, batches, resources):
        models = await super()._open_model(task, batches, resources)
        self.initial = models.learner.hosted.parameters()
        return models

    def _build_learner(self, task, batches, seed, wanted, room_bytes=None):
        return super()._build_learner(task, batches, SEED, wanted, room_bytes)

    async def _write(self, path, tensors, options, *, step, **about):
        assert tensors().keys() == self.initial.keys()
        return await super()._write(path, lambda: self.initial, options, step=step, models=5)


class EarliestMixin:
    def _build_learner(self, task, batches, seed, wanted):
        learner = super()._build_learner(task, batches, seed=SEED, wanted=wanted)
        self.initial = learner.hosted.parameters()
        return learner

    async def _write(self, path, tensors, *, step, merge=False, **about):
        return await super()._write(path, lambda: self.initial, step=step, merge=merge, models=5)


class OverridesEarliest(EarliestMixin, gossip.GossipMode):
    pass


class OverridesPresent(gossip.GossipMode):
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


@pytest.mark.parametrize(
    "mode", [CallsEarlier, OverridesEarlier, OverridesEarliest, OverridesPresent]
)
def test_a_mode_chooses_its_seed_and_what_it_exports(tmp_path, monkeypatch, mode):
    monkeypatch.setattr(gossip, "GossipMode", mode)
    write_run(tmp_path, "gossip", steps=2)

    async def script(world):
        _, service = await start(world, "one")
        await until(service, finished)
        facts = await service.export(tmp_path / "model", {})
        assert (facts["step"], facts["models"]) == (2, 5)
        expected = dict(service._mode._task.build(SEED).named_parameters())
        torch.testing.assert_close(load_file(tmp_path / "model"), expected)

    play(tmp_path, script)

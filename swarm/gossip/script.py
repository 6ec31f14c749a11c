"""Gossip for a model trained by a user's script; see `swarm.training.script.thread`."""

from __future__ import annotations

from murmura.swarm.gossip.mode import GossipMode
from murmura.swarm.gossip.models import Models
from murmura.swarm.gossip.peer import GossipPeer
from murmura.swarm.training.learner.model import TrainedBatch
from murmura.swarm.training.learner.task import Evaluation
from murmura.swarm.training.script.attached import AttachedLearner
from murmura.swarm.training.script.thread import GroupStatus
from murmura.swarm.whole_model.script import ScriptMode


class ScriptGossipMode(ScriptMode[Models, GossipPeer], GossipMode):
    def _model_of(self, learner: AttachedLearner) -> Models:
        return Models(learner, self._spec)

    def stop(self) -> None:
        """Neighbours' models are never identical, so there is no final average to wait for."""
        self._thread.free.set()

    @property
    def group_status(self) -> GroupStatus:
        peers = self.progress().peers - 1
        unshared = self._peer.core.unshared_batches if self._peer else 0
        return GroupStatus(peers=peers, own_steps=unshared)

    def _trained(self, trained: TrainedBatch, evaluation: Evaluation | None) -> None:
        super()._trained(trained, evaluation)
        if self._attached.trained >= self._run.training.steps:
            self._thread.free.set()

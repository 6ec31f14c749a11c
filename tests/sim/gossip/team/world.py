"""The gossip world with a disk, final models and a member that lies in its reports."""

from __future__ import annotations

import bisect
import dataclasses
import hashlib
import random
from collections import Counter, defaultdict

from murmura.protocols.core import Send
from murmura.protocols.gossip.events import (
    FetchFinal,
    FinalFailed,
    FinalFetched,
    FinalStored,
    ModelProposed,
    ProposeModel,
    StoreFinal,
    TrainBatch,
)
from murmura.protocols.gossip.messages import MemberProgress
from murmura.protocols.gossip.settings import GossipSpec
from tests.sim.engine.call import Call
from tests.sim.gossip.checkers import CountedOnce, LeavesInTime, NobodyHonestBlamed
from tests.sim.gossip.faults import GossipFaults
from tests.sim.gossip.peer import GossipPeer
from tests.sim.gossip.world import GossipWorld

BATCH = 6
FORGED = b"f" * 32
DIVIDED = GossipSpec(recipe="pretraining", one_model=True, batches=4, independent_averages=0)
OWN_DATA = dataclasses.replace(DIVIDED, recipe="", lead_max=8)
_NOISE = 0.05
"""What a model loses until the learning rate has decayed."""
_NEAR_S = 15.0
"""Two models are near if their newest batches are at most this far apart."""


def root_of(model):
    return hashlib.sha256(repr([sorted(p.trained_s.items()) for p in model]).encode()).digest()


def newest_s(model):
    return max(model[0].trained_s.values(), default=0.0)


class Member(GossipPeer):
    forge = None
    """Changes its reports."""
    disk = None

    def boot(self, saved):
        self.disk = saved
        self.served = None
        self.result = None
        super().boot(saved)

    def saved(self):
        return self.disk

    def restore(self, saved):
        if saved is None:
            return {"batch": BATCH}
        self.model, trained, confirmed = saved
        self.good = self.model
        return {"batch": BATCH, "trained": trained, "confirmed": confirmed}

    def do(self, effect):
        match effect:
            case TrainBatch(assignment):
                self.disk = self.good, self.core.status.trained, False
                positions = assignment.positions if assignment else range(BATCH)
                self.world.read.update(positions)
                self.world.samples[self] += len(positions)
                self.world.sampled_s[self.peer_id] += [self.world.clock.now_s] * len(positions)
                self._work(len(positions) / BATCH, self._trained)
            case ProposeModel():
                self._work(0.05, self._proposed, effect)
            case StoreFinal():
                self._work(0.05, self._stored, effect)
            case FetchFinal():
                FinalCall(self, effect).begin(2 * self.world.deadline_s)
            case Send(peer, MemberProgress() as report) if self.forge:
                super().do(Send(peer, self.forge(report)))
            case _:
                super().do(effect)

    def _proposed(self, job):
        if job.handle is not None:
            self.model = self._release(job.handle)
        self.good = self.served = self.model
        self.snapshot = self.core.status.epoch, job.sequence
        self._take(ModelProposed(self.now_s, job.sequence, root_of(self.model), job.handle))

    def _stored(self, job):
        self.disk = self.model, self.world.steps, job.confirmed
        self.result = root_of(self.model)
        self.world.results.add(self.result)
        self._take(FinalStored(self.now_s, job.confirmed))


class FinalCall(Call):
    __slots__ = ("root",)

    def __init__(self, asker, wanted):
        super().__init__(asker.world, asker, wanted.peer)
        self.root = wanted.root

    def serve(self, target):
        if self.root == FORGED:
            self.answer(target.good)
        else:
            is_kept = target.served is not None and root_of(target.served) == self.root
            self.answer(target.served if is_kept else None)

    def answered(self, model):
        asker = self.asker
        if model is None:
            self.failed()
            return
        loss_of = asker.world.loss_of
        own_loss = loss_of(asker.model) + (0.0 if asker.core.finished else _NOISE)
        if self.root == FORGED:  # a backdoor: far from ours, and just as good
            fetched = FinalFetched(asker.now_s, asker._hold(()), False, own_loss, own_loss)
        else:
            is_near = abs(newest_s(model) - newest_s(asker.model)) < _NEAR_S
            handle = asker._hold(model)
            fetched = FinalFetched(asker.now_s, handle, is_near, loss_of(model), own_loss)
        asker._take(fetched)

    def failed(self):
        self.asker._take(FinalFailed(self.asker.now_s))


class TeamWorld(GossipWorld):
    def __init__(self, seed, members, *, spec=DIVIDED, faults=None, steps=200):
        self.read = Counter()
        self.samples = Counter()
        self.sampled_s = defaultdict(list)
        self.results = set()
        """Every model that a member has ever stored as final."""
        checkers = CountedOnce, LeavesInTime, NobodyHonestBlamed
        faults = faults or GossipFaults()
        super().__init__(seed, spec, members, faults, steps=steps, look_s=2.0, checkers=checkers)
        self.members = list(self.peers.values())

    def make_peer(self, peer_id, index):
        return Member(self, peer_id, founder=index == 0)

    def loss_of(self, model):
        trained_s = model[0].trained_s.items()
        samples = sum(bisect.bisect(self.sampled_s[peer], at_s) for peer, at_s in trained_s)
        return 1 + 10 / (1 + samples) ** 0.25

    def advanced(self):
        """The tests decide when a run ends."""

    @property
    def honest(self):
        return [p for p in self.peers.values() if p.up and not p.draining and not p.forge]

    def until(self, condition, seconds=2000):
        deadline_s = self.clock.now_s + seconds
        at_s = self.clock.now_s
        while not condition():
            assert at_s < deadline_s, [p.core.team._report() for p in self.honest]
            at_s += 0.1
            self.clock.run_until(at_s)
        return at_s

    def finish(self):
        """Return the time at which all honest members have a final model."""
        return self.until(lambda: all(peer.core.final for peer in self.honest))


def draw_world(seed):
    """Most of these runs end while the faults last."""
    rng = random.Random(f"team/{seed}")
    faults = dataclasses.replace(
        GossipFaults.draw(seed), restarts_with_state=rng.randint(0, 4), lying_neighbours=0
    )
    spec = rng.choice((DIVIDED, DIVIDED, OWN_DATA))
    spec = dataclasses.replace(spec, degree=rng.choice((2, 8)), push_share=rng.choice((1.0, 0.5)))
    return TeamWorld(seed, rng.randint(3, 7), spec=spec, faults=faults, steps=rng.choice((60, 240)))

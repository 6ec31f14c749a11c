import random
from dataclasses import replace

import pytest

from murmura.node.machine.host.identity import verify_signature as verify
from murmura.protocols.core import Blame, ContactsFound, Received
from murmura.protocols.owner.amendments.chain import Chain, Links, Rank
from murmura.protocols.owner.amendments.follower import (
    Adopt,
    Amended,
    Enter,
    Follower,
    Message,
    Prepare,
    Prepared,
)
from testkit.protocols.chains import OWNER, RUN, STRANGER, link, phase
from tests.sim.engine.checker import Checker, ViolationError, on
from tests.sim.engine.faults import Faults
from tests.sim.engine.peer import SimPeer
from tests.sim.engine.runner import run_seed
from tests.sim.engine.subject import Subject
from tests.sim.engine.world import World

pytestmark = pytest.mark.sim


class Member(SimPeer):
    def boot(self, saved):
        self.chain, self.active, self.files = saved or (Chain(RUN), Chain(RUN), set())
        self.core = Follower(self.chain, self.active, verify, lambda peer: False)
        self.begin(self.core)
        self.look()

    def saved(self):
        return self.chain, self.active, self.files

    def reachable(self):
        others = (peer for peer in self.world.peers.values() if peer.up and peer is not self)
        return [p for p in others if self.world.network.reaches(self.peer_id, p.peer_id)]

    def look(self):
        self.drive(self.core, ContactsFound(self.now_s, tuple(p.peer_id for p in self.reachable())))
        self.later(3.0, self.look)

    def take(self, source, message):
        self.drive(self.core, Received(self.now_s, source, message))

    def do(self, effect):
        match effect:
            case Adopt(chain):
                self.chain = chain
            case Prepare(chain):
                self.later(self.rng.uniform(0, 8), self.fetch, chain)
            case Enter(chain):
                self.active = chain
                self.later(0.1, lambda: self.restart(keeps_state=True))
            case _:
                super().do(effect)

    def fetch(self, chain):
        """Members offer only the files of their active phase."""
        wanted = chain.rank.phase_digest
        if wanted in self.files or any(
            p.active.rank.phase_digest == wanted for p in self.reachable()
        ):
            self.files.add(wanted)
            self.drive(self.core, Prepared(self.now_s, chain))
        else:
            self.later(2.0, self.fetch, chain)

    def leave_in_order(self):
        self.gone()


class Run(World):
    unit = "members"

    def make_peer(self, peer_id, index):
        return Member(self, peer_id)

    @property
    def living(self):
        return [peer for peer in self.peers.values() if peer.up]

    @property
    def progress(self):
        """Members with the best chain, and in its phase unless the faults destroyed all its files."""
        best = max((peer.chain.rank for peer in self.living), default=None)
        possible = any(best.phase_digest in peer.files for peer in self.living)
        return sum(
            peer.chain.rank == best
            and (peer.active.rank.phase_digest == best.phase_digest or not possible)
            for peer in self.living
        )

    def expected(self):
        return len(self.living)

    def lost(self):
        return None

    def begin(self):
        super().begin()
        self.genuine = set()
        for _ in range(4):
            at_s = self.rng.uniform(0, 58)
            for action in (self.amend, self.amend, self.attack):  # at once, so that they conflict
                self.clock.after(at_s, action, self.rng.choice(list(self.peers.values())))

    def amend(self, peer):
        if peer.up and not peer.stopped:
            change = self.rng.choice([None, phase(lr=self.rng.random())])
            signed = link(peer.chain, OWNER, phase=change, summary=peer.name)
            self.genuine.add((peer.chain.rank.length + 1, signed))
            chain = peer.chain.extended(signed, verify)
            peer.files |= {chain.rank.phase_digest} if change else set()
            peer.drive(peer.core, Amended(peer.now_s, chain))

    def attack(self, victim):
        known = victim.chain.links.links
        other_run = Chain(replace(RUN, seed=1))
        for bad in (link(victim.chain, STRANGER), link(other_run, OWNER), *known[:1]):
            self.forge(STRANGER.peer_id, victim.peer_id, Message(chain=Links((*known, bad))))


class Safety(Checker):
    promise = "only genuine amendments, in order"

    @on(Adopt)
    def adopts(self, peer, effect):
        if not {(e.number, e.signed) for e in effect.chain.entries} <= peer.world.genuine:
            raise self.broken(f"{peer.name} took a forged or replayed amendment")

    @on(Enter)
    def enters(self, peer, effect):
        old, new = peer.active.rank, effect.chain.rank
        if new.phase_digest not in peer.files or new.phases < old.phases:
            raise self.broken(f"{peer.name} entered a phase without its files, or an older one")

    @on(Blame)
    def blames(self, peer, effect):
        if effect.peer != STRANGER.peer_id:
            raise self.broken(f"{peer.name} blamed an honest member")


class Agreement(Checker):
    """Counts the members at the end, because some leave or return after the network has healed."""

    promise = "all agree"

    def ended(self):
        if self.world.progress != len(self.world.living):
            raise self.broken(f"only {self.world.progress} of {len(self.world.living)} members")


def draw(seed, *, detailed=False, checkers=()):
    world = Run(
        seed,
        Faults.draw(seed),
        scale=1.0,
        delay_s=0.05,
        announce_s=5.0,
        detailed=detailed,
        checkers=checkers,
    )
    world.populate(random.Random(seed).randint(2, 7))
    return world


SUBJECT = Subject(
    mode="amendments",
    unit="members",
    draw=draw,
    faults=Faults,
    checkers=(Safety, Agreement),
    safety_s=60.0,
    liveness_s=150.0,
)


def run_seeds(seeds):
    return [run_seed(SUBJECT, seed) for seed in seeds]


@pytest.mark.parametrize("seeds", [range(15), pytest.param(range(15, 300), marks=pytest.mark.slow)])
def test_members_agree_on_one_genuine_chain(seeds):
    worlds = run_seeds(seeds)
    assert sum(any(peer.active.phases for peer in w.living) for w in worlds) > len(worlds) / 2


def test_a_missing_rule_for_conflicts_is_caught(monkeypatch):
    monkeypatch.setattr(Rank, "__gt__", lambda a, b: (a.phases, a.length) > (b.phases, b.length))
    with pytest.raises(ViolationError, match="all agree"):
        run_seeds(range(15))


def test_a_missing_signature_check_is_caught(monkeypatch):
    monkeypatch.setitem(globals(), "verify", lambda *_: True)
    with pytest.raises(ViolationError, match="forged"):
        run_seeds(range(15))

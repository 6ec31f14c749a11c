import random
from dataclasses import replace

import pytest

from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.identity import verify_signature as verify
from murmura.protocols.core import ContactsFound, Received, Send
from murmura.protocols.network.invite import Invite
from murmura.protocols.owner.amendments.amendment import Access
from murmura.protocols.owner.team.announcement import (
    EARLIER_MAX,
    Announcement,
    EarlierRun,
    Permit,
    content_of,
    with_run,
)
from murmura.protocols.owner.team.member import Enter, Founded, Keep, Member, Question, Reply
from testkit.protocols.chains import OWNER, RUN, STRANGER
from tests.sim.engine.checker import Checker, ViolationError, on
from tests.sim.engine.faults import Faults
from tests.sim.engine.peer import SimPeer
from tests.sim.engine.runner import run_seed
from tests.sim.engine.subject import Subject
from tests.sim.engine.world import World

pytestmark = pytest.mark.sim

FOUNDER = Identity(b"f" * 32)
RUNS = [replace(RUN, seed=seed) for seed in range(8)]
EARLIER = [EarlierRun(run.run_id, run.canonical_bytes(), b"") for run in RUNS]


def announcement(number, banned=(), owner=OWNER, founder=FOUNDER, first=0):
    *earlier, run = EARLIER[first:number]
    return Announcement(
        number=number,
        permit=Permit.of(run.run, FOUNDER.peer_id, [each.run for each in earlier], owner),
        canonical=run.canonical,
        invite=Invite(run=run.run).to_text(),
        access=Access(banned=banned),
        earlier=tuple(earlier),
    ).signed(founder)


FORGED = (
    announcement(8, owner=STRANGER),
    announcement(8, founder=STRANGER),
    announcement(8, first=6),
)


class Node(SimPeer):
    follows = True

    def boot(self, saved):
        self.stored, self.entered = saved or (None, None)
        self.core = Member(
            self.entered.run if self.entered else EARLIER[0].run,
            self.stored,
            follows=self.follows,
            owner=lambda: None,
            refuses=(self.entered.access if self.entered else Access()).refuses,
            verify=verify,
        )
        self.begin(self.core)
        self.look()

    def saved(self):
        return self.stored, self.entered

    @property
    def number(self):
        return self.entered.number if self.entered else 1

    def look(self):
        others = tuple(peer for peer in self.world.peers if peer != self.peer_id)
        self.drive(self.core, ContactsFound(self.now_s, others))
        self.later(10.0, self.look)

    def take(self, source, message):
        if isinstance(message, Question):
            self.perform([Send(source, self.core.answer(source, message))])
        else:
            self.drive(self.core, Received(self.now_s, source, message))

    def do(self, effect):
        match effect:
            case Keep(signed):
                self.stored = signed
            case Enter(signed):
                self.stored, self.entered = signed, content_of(signed)
                self.later(1.0, lambda: self.restart(keeps_state=True))
            case _:
                super().do(effect)

    def leave_in_order(self):
        self.gone()


class Bystander(Node):
    follows = False


class Team(World):
    unit = "members"
    banned = ()

    def make_peer(self, peer_id, index):
        return (Bystander if index == 1 else Node)(self, peer_id)

    @property
    def followers(self):
        peers = self.peers.values()
        return [p for p in peers if p.up and p.follows and p.peer_id not in self.banned]

    @property
    def progress(self):
        newest = max((peer.number for peer in self.followers), default=1)
        return sum(peer.number == newest for peer in self.followers)

    def expected(self):
        return len(self.followers)

    def lost(self):
        return None

    def begin(self):
        super().begin()
        self.genuine = []
        for _ in range(4):
            self.clock.after(self.rng.uniform(0, 58), self.found)
            self.clock.after(self.rng.uniform(0, 58), self.mislead)

    def found(self):
        founder, *_, last = self.peers.values()
        if founder.up and not founder.stopped and founder.number == len(self.genuine) + 1:
            if len(self.genuine) == 1:
                self.banned = (last.peer_id,)
            self.genuine.append(announcement(founder.number + 1, self.banned))
            founder.drive(founder.core, Founded(founder.now_s, self.genuine[-1]))

    def mislead(self):
        victim = self.rng.choice(list(self.peers.values()))
        replayed = self.genuine[: victim.number - 1]
        for signed in (*FORGED, *replayed):
            self.forge(STRANGER.peer_id, victim.peer_id, Reply(announcement=signed))


class Safety(Checker):
    promise = "only consenting, admitted members enter, and only genuine later runs"

    @on(Keep)
    def learns(self, peer, effect):
        if effect.announcement not in peer.world.genuine:
            raise self.broken(f"{peer.name} took a forged announcement")
        if content_of(effect.announcement).access.refuses(peer.peer_id):
            raise self.broken(f"{peer.name} is banned, and has learned a key")

    @on(Enter)
    def enters(self, peer, effect):
        self.learns(peer, effect)
        if not peer.follows or content_of(effect.announcement).number <= peer.number:
            raise self.broken(f"{peer.name} moved without consent, or back")

    def ended(self):
        if self.world.progress != self.world.expected():
            raise self.broken("a follower has not caught up")


def draw(seed, *, detailed=False, checkers=()):
    timing = {"scale": 1.0, "delay_s": 0.05, "announce_s": 5.0}
    world = Team(seed, Faults.draw(seed), detailed=detailed, checkers=checkers, **timing)
    world.populate(random.Random(seed).randint(4, 6))
    return world


SUBJECT = Subject(
    mode="team",
    unit="members",
    draw=draw,
    faults=Faults,
    checkers=(Safety,),
    safety_s=60.0,
    liveness_s=150.0,
)


def run_seeds(seeds):
    return [run_seed(SUBJECT, seed) for seed in seeds]


@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 200), marks=pytest.mark.slow)])
def test_followers_reach_the_newest_genuine_run(seeds):
    worlds = run_seeds(seeds)
    assert sum(len(world.genuine) > 1 for world in worlds) > len(worlds) / 2


def test_a_missing_signature_check_is_caught(monkeypatch):
    monkeypatch.setitem(globals(), "verify", lambda *_: True)
    with pytest.raises(ViolationError, match="forged"):
        run_seeds(range(8))


def test_a_missing_ban_check_is_caught(monkeypatch):
    monkeypatch.setattr(Member, "answer", lambda self, *_: Reply(announcement=self._signed))
    with pytest.raises(ViolationError, match="is banned"):
        run_seeds(range(8))


def test_a_long_history_keeps_the_first_run():
    runs = with_run([EARLIER[0], *[EARLIER[1]] * (EARLIER_MAX - 1)], EARLIER[2])
    assert (len(runs), runs[0], runs[-1]) == (EARLIER_MAX, EARLIER[0], EARLIER[2])

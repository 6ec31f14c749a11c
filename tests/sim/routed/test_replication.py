"""Members publish and withdraw experts under the engine's faults, with full disks and lost files."""

import itertools
import math
import random

import pytest

from murmura.protocols.core import ContactsFound
from murmura.protocols.ids import RunID
from murmura.protocols.routed import events
from murmura.protocols.routed.card import Card, Listing
from murmura.protocols.routed.catalog import Catalog
from murmura.protocols.routed.replicator import Replicator
from tests.sim.engine.call import Call
from tests.sim.engine.checker import Checker, ViolationError, on
from tests.sim.engine.faults import Faults
from tests.sim.engine.peer import SimPeer
from tests.sim.engine.runner import run_seed
from tests.sim.engine.subject import Subject
from tests.sim.engine.world import World

pytestmark = pytest.mark.sim

SAFETY_S = 60.0


class ListingCall(Call):
    def __init__(self, asker, exchange):
        super().__init__(asker.world, asker, exchange.peer)
        self.listing = exchange.listing

    def serve(self, target):
        target.tell(events.Called, self.asker.peer_id, self.listing)
        if target.core.must_store:
            target.store()
        self.answer(target.core.confirmed)

    def answered(self, what):
        self.asker.tell(events.Exchanged, self.target_id, what)

    def failed(self):
        self.answered(None)


class Download(Call):
    def __init__(self, asker, fetch):
        super().__init__(asker.world, asker, fetch.donors[0])
        self.card = fetch.card

    def serve(self, target):
        self.answer(self.card.sha256 in target.files)

    def answered(self, what):
        if what:
            self.asker.add(self.card)
        self.asker.tell(events.FetchEnded, self.card, what)

    def failed(self):
        self.answered(False)


class Member(SimPeer):
    digest = b""
    full_until_s = 0.0

    def boot(self, saved):
        self.cards, self.files = saved or ((), set())
        catalog = Catalog(
            RunID(bytes(32)),
            self.peer_id,
            lambda *_: True,
            experts_max=64,
            excludes=lambda peer: False,
            cards=self.cards,
        )
        self.core = Replicator(catalog, self.rng)
        self.check_files()
        self.look()

    def saved(self):
        return self.cards, self.files

    def tell(self, kind, *fields):
        self.drive(self.core, kind(self.now_s, *fields))

    def do(self, effect):
        match effect:
            case events.Announce(digest):
                self.digest = digest
            case events.Exchange():
                ListingCall(self, effect).begin(10.0)
            case events.Fetch():
                Download(self, effect).begin(10.0)
            case events.StoreLists():
                self.later(self.rng.random(), self.store)
            case events.CheckFiles():
                self.later(self.rng.random(), self.check_files)

    def look(self):
        others = tuple(peer for peer in self.world.directory.members() if peer != self.peer_id)
        self.tell(events.DigestsFound, {peer: self.world.peers[peer].digest for peer in others})
        self.tell(ContactsFound, others)
        self.later(5.0, self.look)

    def add(self, card):
        self.files.add(card.sha256)
        self.tell(events.Backed, card)
        self.store()

    def store(self):
        if self.world.clock.now_s < self.full_until_s:
            self.tell(events.ListsFailed, "the disk is full")
        else:
            self.cards = self.core.catalog.listing.cards
            self.files &= {card.sha256 for card in self.cards}
            self.tell(events.ListsStored, Listing(self.cards), ())

    def lacking(self):
        cards = self.core.catalog.listing.cards
        return tuple(c for c in cards if not c.is_withdrawal and c.sha256 not in self.files)

    def check_files(self):
        self.tell(events.FilesChecked, self.lacking())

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
        """Members that have stored the newest surviving card of each other author, with its file."""
        held = (card for peer in self.living for card in peer.core.catalog.listing.cards)
        newest = {card.author: card for card in sorted(held, key=lambda card: card.version)}
        return sum(
            not peer.lacking()
            and all(card in peer.cards for card in newest.values() if card.author != peer.peer_id)
            for peer in self.living
        )

    def expected(self):
        return len(self.living)

    def lost(self):
        return None

    def begin(self):
        super().begin()
        self.versions = itertools.count(1)
        for action in 8 * [self.sign] + 2 * [self.fill_disk, self.delete_files]:
            self.clock.after(self.rng.uniform(0, SAFETY_S), self.befall, action)

    def befall(self, action):
        if running := [peer for peer in self.living if not peer.stopped]:
            action(self.rng.choice(running))

    def sign(self, peer):
        version = next(self.versions)
        sha256 = "" if self.rng.random() < 0.25 else f"{version:064x}"
        peer.add(
            Card(
                author=peer.peer_id,
                version=version,
                name="a",
                sha256=sha256,
                signature=bytes([version]),
            )
        )

    def fill_disk(self, peer):
        peer.full_until_s = self.clock.now_s + 20.0

    def delete_files(self, peer):
        peer.files.clear()


class Durable(Checker):
    promise = "a listed copy is on disk"

    @on(events.Exchange)
    def lists(self, peer, effect):
        for card in effect.listing.cards:
            if card not in peer.cards and not card.is_withdrawal and card.author != peer.peer_id:
                raise self.broken(f"{peer.name} would lose version {card.version} in a crash")


class Convergence(Checker):
    promise = "all hold the newest cards"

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
    mode="routed",
    unit="members",
    draw=draw,
    faults=Faults,
    checkers=(Durable, Convergence),
    safety_s=SAFETY_S,
    liveness_s=150.0,
)


def run_seeds(seeds):
    return [run_seed(SUBJECT, seed) for seed in seeds]


@pytest.mark.parametrize("seeds", [range(5), pytest.param(range(5, 200), marks=pytest.mark.slow)])
def test_members_converge_on_the_newest_cards(seeds):
    worlds = run_seeds(seeds)
    assert sum(any(len(peer.cards) > 1 for peer in w.living) for w in worlds) > len(worlds) / 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "bug", "checker"),
    [
        ("replicator.Replicator.confirmed", property(lambda core: core.catalog.listing), Durable),
        ("replicator.CHECK_FILES_S", math.inf, Convergence),
        ("attempts.RETRY_S", math.inf, Convergence),
    ],
    ids=["lists unstored cards", "never checks files", "never retries"],
)
def test_an_injected_bug_is_caught(monkeypatch, target, bug, checker):
    monkeypatch.setattr(f"murmura.protocols.routed.{target}", bug)
    with pytest.raises(ViolationError, match=checker.promise):
        run_seeds(range(100))

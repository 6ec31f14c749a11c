"""A run that lost all its members goes on: once, on the newest whole step, in any order of return."""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import random
from collections import deque

import pytest

from murmura.protocols.core import Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.recovery.restart import Phase, Restart
from murmura.protocols.pipeline.recovery.restart_events import (
    Begin,
    Disk,
    Effect,
    Heard,
    Join,
    NoteTerm,
    Tell,
    Vote,
    VoteWritten,
    WriteVote,
)
from murmura.protocols.pipeline.recovery.restart_messages import (
    Back,
    Decided,
    GoBack,
    Introduce,
    Offer,
    RestartAccepted,
    RestartMessage,
    RestartPromise,
    Running,
    decode_restart_untrusted,
    encode_restart,
)
from murmura.protocols.pipeline.term import begun_alone
from murmura.protocols.pipeline.view import Ballot, Beginning, Fork, Member, Record
from testkit.protocols.pipeline.swarm import peer_ids

SETTINGS = LedgerSettings(stages=2, microbatches=4, steps=1000, silence_s=1.0)
IDS = peer_ids(5)
WORD = begun_alone(0, random.Random(3))
"""A term that an operator has begun."""


def digest(*what: object) -> bytes:
    return hashlib.sha256(repr(what).encode()).digest()


def record(step: int = 125, *, members: int = 4, index: int = 130, term: int = 0) -> Record:
    """The record with which the run stood still: replicas 0 and 2 of stage 0, 1 and 3 of stage 1."""
    found = tuple(Member(peer, 7, k % 2, 0) for k, peer in enumerate(IDS[:members]))
    return Record(index=index, epoch=term, step=step, lead=IDS[0], members=found)


def offer(k: int, step: int, *, term: int = 0, lineage: str = "", root: str = "") -> Offer:
    return Offer(k % 2, step, term, digest(step, term, lineage), digest(step, k % 2, root))


class World:
    """Nodes that come back, on a network that delivers at once, each with a disk that outlives it."""

    def __init__(self, *, stages: int = 2) -> None:
        self._settings = dataclasses.replace(SETTINGS, stages=stages)
        self.now_s = 0.0
        self.disks = {
            peer: Disk(newest=record(), claims=(offer(k, 120), offer(k, 100)))
            for k, peer in enumerate(IDS[:4])
        }
        self.cores: dict[PeerID, Restart] = {}
        self.begun: dict[PeerID, Begin] = {}
        self.joining: set[PeerID] = set()
        self.full_disks: set[PeerID] = set()
        self.lost: set[type[RestartMessage]] = set()
        self._lives = itertools.count(100)
        self._mail: deque[tuple[PeerID, PeerID, RestartMessage]] = deque()

    def back(self, *numbers: int, new_epoch: bool = False) -> None:
        for peer in (IDS[k] for k in numbers):
            disk = self.disks[peer]
            if disk.incarnation is None:
                disk = self._waits_as(peer, next(self._lives))
            assert disk.incarnation is not None
            self.cores[peer] = Restart(
                peer,
                disk.incarnation,
                self._settings,
                disk,
                random.Random(1),
                now_s=self.now_s,
                new_epoch=new_epoch,
            )
            self.begun.pop(peer, None)

    def gone(self, *numbers: int) -> None:
        for k in numbers:
            del self.cores[IDS[k]]
            self.begun.pop(IDS[k], None)

    def pass_time(self, seconds: float) -> None:
        until_s = self.now_s + seconds
        while self.now_s < until_s:
            self.now_s += 0.25
            for peer, core in list(self.cores.items()):
                self._do(peer, core.handle(Tick(self.now_s)))
            while self._mail:
                sender, receiver, message = self._mail.popleft()
                self._deliver(sender, receiver, message)

    def _deliver(self, sender: PeerID, receiver: PeerID, message: RestartMessage) -> None:
        core = self.cores.get(receiver)
        if core is None or type(message) in self.lost:
            return
        decoded = decode_restart_untrusted(encode_restart(message))
        assert not isinstance(decoded, GoBack)
        message = decoded
        if receiver in self.begun:
            if isinstance(message, Back):
                self._mail.append((receiver, sender, Running(self.begun[receiver].record)))
        else:
            self._do(receiver, core.handle(Heard(self.now_s, sender, message)))

    def _do(self, peer: PeerID, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Tell(receiver, message):
                    self._mail.append((peer, receiver, message))
                case WriteVote(vote):
                    ok = peer not in self.full_disks
                    if ok:
                        self.disks[peer] = dataclasses.replace(self.disks[peer], vote=vote)
                    self._do(peer, self.cores[peer].handle(VoteWritten(self.now_s, ok)))
                case NoteTerm(found):
                    self._note(peer, found)
                case Begin(found, _):
                    self._note(peer, found)
                    self._waits_as(peer, None)
                    self.begun[peer] = effect
                case Join(wanted):
                    (self.joining.add if wanted else self.joining.discard)(peer)

    def _note(self, peer: PeerID, found: Record) -> None:
        self.disks[peer] = dataclasses.replace(self.disks[peer], newest=found)

    def _waits_as(self, peer: PeerID, incarnation: int | None) -> Disk:
        self.disks[peer] = dataclasses.replace(self.disks[peer], incarnation=incarnation)
        return self.disks[peer]

    def the_record(self) -> Record:
        found = {begin.record.digest(): begin.record for begin in self.begun.values()}
        assert len(found) == 1, "two histories"
        return next(iter(found.values()))


@pytest.mark.parametrize("order", list(itertools.permutations(range(4))))
def test_in_any_order_of_return_all_go_on_from_the_newest_whole_step_once(
    order: tuple[int, ...],
) -> None:
    world = World()
    for k in order:
        world.back(k)
        world.pass_time(1.0)
    world.pass_time(10.0)
    agreed = world.the_record()
    assert (agreed.epoch, agreed.step) == (1, 120)
    assert set(world.begun) | world.joining == set(IDS[:4])
    assert agreed.index > 130
    for peer, begin in world.begun.items():
        assert agreed.view.find(peer) is not None
        assert begin.offer.step == 120


def test_a_minority_waits_and_says_for_whom() -> None:
    world = World()
    world.back(1)
    world.pass_time(60.0)
    assert not world.begun
    world.back(3)
    world.pass_time(60.0)
    assert not world.begun  # both of stage 1: no step is complete
    assert "stages [0]" in world.cores[IDS[1]].waiting_because
    world.back(2)
    world.pass_time(20.0)
    assert world.the_record().step == 120


def test_without_a_majority_the_reason_names_the_way_out() -> None:
    world = World()
    world.back(1, 2)
    world.pass_time(30.0)
    assert not world.begun
    assert "--new-epoch" in world.cores[IDS[1]].waiting_because


def all_left(*, let_go: int) -> Record:
    """The last record of a run that its nodes have left in good order, the last of them together."""
    return dataclasses.replace(record(index=131), members=(), let_go=tuple(IDS[:let_go]))


def test_a_run_that_all_have_left_goes_on_when_those_who_left_last_are_back() -> None:
    world = World()
    for peer in IDS[:2]:
        world.disks[peer] = dataclasses.replace(world.disks[peer], newest=all_left(let_go=2))
    world.back(2, 3)  # they left before, when nobody had let go of the run yet
    world.pass_time(5.0)
    world.gone(2, 3)
    world.back(0)
    world.pass_time(20.0)
    assert not world.begun
    world.back(1)
    world.pass_time(20.0)
    assert (world.the_record().epoch, world.the_record().step) == (1, 120)
    assert set(world.begun) == set(IDS[:2])


def test_who_left_alone_goes_on_alone() -> None:
    world = World()
    settings = dataclasses.replace(SETTINGS, stages=1)
    disk = Disk(newest=all_left(let_go=1), claims=(offer(0, 120),))
    core = Restart(IDS[0], 1, settings, disk, random.Random(1), now_s=0.0)
    world.cores[IDS[0]], world.disks[IDS[0]] = core, disk
    world.pass_time(10.0)
    assert world.the_record().step == 120


def test_an_operator_may_go_on_without_a_majority() -> None:
    world = World()
    world.back(2)
    world.back(1, new_epoch=True)
    world.pass_time(20.0)
    assert world.the_record().step == 120
    assert len(world.begun) == 2


def test_a_step_that_one_stage_lacks_is_not_taken() -> None:
    world = World()
    for k in (0, 2):
        world.disks[IDS[k]] = dataclasses.replace(world.disks[IDS[k]], claims=(offer(k, 100),))
    world.back(0, 1, 2, 3)
    world.pass_time(10.0)
    assert world.the_record().step == 100


def test_a_forked_file_is_outvoted_and_its_node_joins() -> None:
    world = World()
    world.disks[IDS[4]] = Disk(newest=record(members=5), claims=(offer(4, 120),))
    for k in range(4):
        world.disks[IDS[k]] = dataclasses.replace(world.disks[IDS[k]], newest=record(members=5))
    world.disks[IDS[2]] = dataclasses.replace(
        world.disks[IDS[2]], claims=(offer(2, 120, root="another"),)
    )
    world.back(0, 1, 2, 3, 4)
    world.pass_time(10.0)
    assert IDS[2] not in world.the_record().view
    assert world.joining == {IDS[2]}


def test_stages_of_two_histories_are_never_put_together() -> None:
    world = World()
    for k in (1, 3):
        world.disks[IDS[k]] = dataclasses.replace(
            world.disks[IDS[k]], claims=(offer(k, 120, lineage="another"), offer(k, 100))
        )
    world.back(0, 1, 2, 3)
    world.pass_time(10.0)
    assert world.the_record().step == 100


def test_what_was_overtaken_by_an_term_does_not_count_any_more() -> None:
    world = World()
    newest = dataclasses.replace(record(110, index=5000, term=1), began=(Beginning(1, 100),))
    for k in range(4):
        offers = (offer(k, 120), offer(k, 100))
        world.disks[IDS[k]] = Disk(newest=newest, claims=offers)
    world.back(0, 1, 2, 3)
    world.pass_time(10.0)
    assert (world.the_record().epoch, world.the_record().step) == (2, 100)


def test_a_step_from_the_future_is_not_taken() -> None:
    world = World()
    for k in range(4):
        world.disks[IDS[k]] = dataclasses.replace(
            world.disks[IDS[k]], claims=(offer(k, 1001), offer(k, 120))
        )
    world.back(0, 1, 2, 3)
    world.pass_time(10.0)
    assert world.the_record().step == 120


def test_who_cannot_write_its_vote_does_not_vote() -> None:
    world = World()
    world.full_disks = {IDS[0], IDS[1], IDS[2]}
    world.back(0, 1, 2, 3)
    world.pass_time(60.0)
    assert not world.begun
    world.full_disks.clear()
    world.pass_time(60.0)
    assert world.the_record().step == 120


def test_power_lost_again_in_the_middle_of_voting_makes_no_second_history() -> None:
    world = World()
    world.lost = {RestartAccepted, Decided}
    world.back(0, 1, 2, 3)
    world.pass_time(3.0)
    accepted = [disk.vote.accepted for disk in world.disks.values() if disk.vote is not None]
    assert any(accepted)
    world.gone(0, 1, 2, 3)
    world.lost = set()
    world.back(3, 2, 1)
    world.pass_time(40.0)
    # What may have been decided was decided; its members have begun nothing before, so they are still the same.
    assert (world.the_record().epoch, world.the_record().step) == (1, 120)
    assert world.the_record() in accepted


def test_power_lost_again_after_it_began_goes_on_in_the_next_term() -> None:
    world = World()
    world.back(0, 1, 2, 3)
    world.pass_time(10.0)
    first = world.the_record()
    world.gone(0, 1, 2, 3)
    world.back(1, 3, 0, 2)
    world.pass_time(20.0)
    again = world.the_record()
    assert (again.epoch, again.step) == (first.epoch + 1, 120)
    assert again.previous == first.digest()


def test_lost_promises_are_asked_for_again() -> None:
    world = World()
    world.lost = {RestartPromise}
    world.back(0, 1, 2, 3)
    world.pass_time(8.0)
    assert not world.begun
    world.lost = set()
    world.pass_time(20.0)
    assert world.the_record().step == 120


def test_a_late_node_with_an_older_step_joins_as_a_newcomer() -> None:
    world = World()
    world.disks[IDS[3]] = dataclasses.replace(world.disks[IDS[3]], claims=(offer(3, 100),))
    world.back(0, 1, 2)
    world.pass_time(10.0)
    agreed = world.the_record()
    world.back(3)
    world.pass_time(5.0)
    assert IDS[3] not in agreed.view
    assert world.joining == {IDS[3]}
    world.pass_time(30.0)
    assert world.cores[IDS[3]].phase in (Phase.WAITING, Phase.JOINING)


def one_replica_each(order: tuple[int, ...]) -> World:
    """Three nodes, a stage each, have left in this order, all at step 120: who left last knows a record that names only it."""
    world = World(stages=3)
    there = list(range(3))
    for left, k in enumerate(order):
        found = tuple(Member(IDS[n], 7, n, 0) for n in sorted(there))
        newest = Record(index=130 + left, step=120, lead=found[0].peer, members=found)
        held = Offer(k, 120, 0, digest(120), digest(120, k))
        world.disks[IDS[k]] = Disk(newest=newest, claims=(held,), others=tuple(IDS[:3]))
        there.remove(k)
        if len(there) == 1 and there[0] != min(order[left:]):
            there.append(k)  # the larger of two decides nothing alone
    return world


@pytest.mark.parametrize("leaves", list(itertools.permutations(range(3))))
@pytest.mark.parametrize("returns", list(itertools.permutations(range(3))))
def test_in_any_order_of_leaving_and_returning_single_replicas_go_on(
    leaves: tuple[int, ...], returns: tuple[int, ...]
) -> None:
    world = one_replica_each(leaves)
    for k in returns:
        assert not world.begun
        world.back(k)
        world.pass_time(2.0)
    world.pass_time(5.0)
    assert (world.the_record().epoch, world.the_record().step) == (1, 120)
    assert set(world.begun) == set(IDS[:3])


def test_who_left_before_the_last_ones_waits_for_them_and_says_so() -> None:
    world = one_replica_each((2, 1, 0))
    world.disks[IDS[3]] = dataclasses.replace(
        world.disks[IDS[0]], newest=world.disks[IDS[2]].newest
    )
    for k in range(4):
        world.disks[IDS[k]] = dataclasses.replace(world.disks[IDS[k]], others=tuple(IDS[:4]))
    world.back(1, 2, 3)
    world.pass_time(60.0)
    assert not world.begun, "a majority of those who left last is not back"
    reason = world.cores[IDS[2]].waiting_because
    assert "--new-epoch" in reason
    assert IDS[0].short in reason
    world.gone(2)
    world.back(2, new_epoch=True)
    world.pass_time(60.0)
    assert set(world.begun) == {IDS[1], IDS[2], IDS[3]}, "an operator's word is enough"


def test_who_may_have_the_rest_of_a_newer_step_is_waited_for_longer() -> None:
    world = World()
    for k in range(4):
        world.disks[IDS[k]] = dataclasses.replace(
            world.disks[IDS[k]], claims=(offer(k, 125), offer(k, 100))
        )
    world.disks[IDS[1]] = dataclasses.replace(world.disks[IDS[1]], claims=(offer(1, 100),))
    world.back(0, 1, 2)
    world.pass_time(12.0)
    assert not world.begun
    world.back(3)
    world.pass_time(10.0)
    assert world.the_record().step == 125


def test_a_former_member_takes_nobody_out_of_a_longer_history() -> None:
    """It went on by itself, on an operator's word, while the others did, too."""
    alone = dataclasses.replace(
        record(130, members=1, index=9000, term=WORD),
        lead=IDS[3],
        members=(Member(IDS[3], 8, 0, 0),),
        forks=(Fork(epoch=WORD, after=0, step=110),),
    )
    disk = Disk(newest=record(members=3), claims=(offer(0, 120),), others=(IDS[3],))
    core = Restart(IDS[0], 1, SETTINGS, disk, random.Random(1), now_s=0.0)
    for message in (Running(alone), Decided(alone), Back(8, alone, ())):
        assert core.handle(Heard(0.0, IDS[3], message)) == []
    assert core.members.find(IDS[3]) is None
    assert core.phase is Phase.WAITING


def test_who_cannot_go_on_without_a_former_member_follows_it() -> None:
    alone = dataclasses.replace(
        record(130, members=1, index=9000, term=WORD),
        lead=IDS[1],
        members=(Member(IDS[1], 8, 0, 0),),
        forks=(Fork(epoch=WORD, after=0, step=110),),
    )
    disk = Disk(newest=record(members=1), claims=(offer(0, 120),), others=(IDS[1],))
    core = Restart(IDS[0], 1, SETTINGS, disk, random.Random(1), now_s=0.0)
    core.handle(Tick(0.0))
    assert core.handle(Heard(0.1, IDS[1], Running(alone))) == [], "others may come yet"
    assert core.handle(Heard(30.0, IDS[1], Running(alone))) == [Join(True)]


def test_only_a_former_member_can_introduce_a_peer() -> None:
    world = World()
    world.back(0)
    core = world.cores[IDS[0]]
    further = PeerID(b"further")
    core.handle(Heard(0.0, IDS[4], Introduce((IDS[4],))))
    assert not core.listens_to(IDS[4])
    core.handle(Heard(0.0, IDS[1], Introduce((IDS[4],))))
    core.handle(Heard(0.0, IDS[4], Introduce((further,))))
    assert core.listens_to(IDS[4])
    assert not core.listens_to(further)


def test_a_voter_resumes_with_a_holder_that_it_has_never_met() -> None:
    world = World()
    last = record(members=1)
    world.disks = {
        IDS[0]: Disk(newest=last, claims=(), others=(IDS[2],)),
        IDS[1]: Disk(newest=last, claims=(offer(1, 120),), others=(IDS[2],)),
        IDS[2]: Disk(newest=last, claims=(offer(2, 120),), others=(IDS[1],)),
    }
    world.back(0, 1, 2)
    world.pass_time(60.0)
    assert world.begun.keys() == {IDS[1], IDS[2]}


@pytest.mark.parametrize(
    ("is_private", "theirs", "is_believed"),
    [
        (True, record(members=3, index=132), True),
        (False, record(members=3, index=132), False),
        (True, record(members=3, index=129), False),
        (True, record(members=2, index=132), False),
    ],
    ids=["private", "public", "older", "not a member"],
)
def test_a_long_wait_ends_with_a_peer_that_was_admitted_while_this_node_was_cut_off(
    is_private: bool, theirs: Record, is_believed: bool
) -> None:
    disk = Disk(newest=record(members=2), claims=(offer(1, 120),))
    core = Restart(IDS[1], 1, SETTINGS, disk, random.Random(1), now_s=0.0, is_private=is_private)
    back = Back(8, theirs, (offer(2, 120),))
    core.handle(Heard(0.0, IDS[2], back))
    assert IDS[2] not in core.members, "the known members may come yet"
    core.handle(Tick(30.0))
    core.handle(Heard(30.0, IDS[2], back))
    assert core.listens_to(IDS[2]) == (IDS[2] in core.members) == is_believed


def test_a_member_that_is_still_leaving_is_waited_for() -> None:
    world = World()
    last = record(members=2)
    world.disks[IDS[0]] = Disk(newest=last, claims=(offer(0, 125), offer(0, 100)), others=(IDS[3],))
    world.disks[IDS[3]] = Disk(newest=last, claims=(offer(3, 100),))
    world.back(0, 3)
    for _ in range(20):
        world.cores[IDS[0]].handle(Heard(world.now_s, IDS[1], Back(7, last, (), may_vote=False)))
        world.pass_time(0.5)
    world.disks[IDS[1]] = Disk(newest=last, claims=(offer(1, 125),))
    world.back(1)
    world.pass_time(30.0)
    assert world.the_record().step == 125


def test_a_stranger_is_not_listened_to() -> None:
    world = World()
    world.back(0)
    core = world.cores[IDS[0]]
    mine = dataclasses.replace(record(index=9999), members=(Member(IDS[4], 1, 0, 0),), lead=IDS[4])
    assert core.handle(Heard(0.0, IDS[4], Decided(mine))) == []
    assert core.members.find(IDS[4]) is None


@pytest.mark.parametrize(("term", "index"), [(2**63 - 1, 9999), (1, 2**30)])
def test_a_member_cannot_use_up_the_numbers_of_terms_and_records(term: int, index: int) -> None:
    world = World()
    world.back(0, 1, 2)
    core = world.cores[IDS[0]]
    # Its members could agree on what follows, and nobody could read it: not even they, from their own votes.
    last = record(members=2, term=term, index=index)
    for message in (Decided(last), Back(9, last, ()), Running(last)):
        assert core.handle(Heard(0.0, IDS[3], message)) == []
    world.pass_time(30.0)
    assert world.the_record().epoch == 1
    assert world.begun.keys() == {*IDS[:3]}


def test_a_promise_is_kept_over_a_loss_of_power() -> None:
    world = World()
    vote = Vote(epoch=1, promised=Ballot(9, IDS[3]))
    world.disks[IDS[1]] = dataclasses.replace(world.disks[IDS[1]], vote=vote)
    world.back(0, 1, 2, 3)
    world.pass_time(40.0)
    assert world.the_record().step == 120
    kept = world.disks[IDS[1]].vote
    assert kept is not None
    assert kept.promised >= vote.promised


def test_who_cannot_read_its_vote_does_not_vote_and_goes_on_with_the_others() -> None:
    world = World()
    world.disks[IDS[1]] = dataclasses.replace(world.disks[IDS[1]], may_vote=False)
    world.back(1, 2, 3)
    world.pass_time(20.0)
    assert not world.begun  # two of four can vote, and the smallest is not among them
    world.back(0)
    world.pass_time(20.0)
    assert world.the_record().step == 120
    assert IDS[1] in world.begun
    assert world.disks[IDS[1]].vote is None


@pytest.mark.parametrize(("term", "votes"), [(1, True), (2, False), (WORD + 1, True)])
def test_a_vote_for_a_later_term_of_this_history_makes_a_node_abstain(term, votes):
    world = World()
    vote = Vote(epoch=term, promised=Ballot(3, IDS[0]))
    world.disks[IDS[0]] = dataclasses.replace(world.disks[IDS[0]], vote=vote)
    world.back(0, 1)
    world.pass_time(60.0)
    assert bool(world.begun) == votes
    assert votes or "--new-epoch" in world.cores[IDS[1]].waiting_because


def test_who_cannot_read_its_vote_is_no_part_of_a_majority_and_the_reason_says_so() -> None:
    world = World()
    for k in (0, 1):
        world.disks[IDS[k]] = dataclasses.replace(world.disks[IDS[k]], may_vote=False)
    world.back(0, 1, 2)
    world.pass_time(20.0)
    assert not world.begun
    reason = world.cores[IDS[2]].waiting_because
    assert "1 of 4 members are missing, 2 cannot read their vote files" in reason


def test_who_lost_power_between_its_word_and_the_decision_is_still_who_is_named() -> None:
    """Node 3 is named by the record that is being decided when it goes; nobody else has its stage."""
    world = World()
    world.disks[IDS[1]] = dataclasses.replace(world.disks[IDS[1]], claims=(offer(0, 120),))
    world.lost = {RestartAccepted}
    world.back(0, 1, 2, 3)
    world.pass_time(3.0)
    waited_as = world.cores[IDS[3]]._incarnation
    world.gone(3)
    world.lost = set()
    world.pass_time(20.0)
    agreed = world.the_record()
    member = agreed.view.find(IDS[3])
    assert member is not None
    assert member.incarnation == waited_as
    assert IDS[3] not in world.begun
    world.back(3)
    world.pass_time(5.0)
    assert world.begun[IDS[3]].record == agreed


def test_who_has_begun_is_somebody_else_in_its_next_life() -> None:
    world = World()
    world.back(0, 1, 2, 3)
    world.pass_time(10.0)
    first = world.the_record().view.find(IDS[3])
    assert first is not None
    world.gone(3)
    world.back(3)
    assert world.cores[IDS[3]]._incarnation != first.incarnation
    world.pass_time(5.0)
    assert world.joining == {IDS[3]}


def test_a_late_word_from_an_earlier_life_does_not_replace_a_newer_one() -> None:
    world = World()
    world.back(0, 1, 2)
    world.pass_time(0.5)
    core = world.cores[IDS[0]]
    _, back = core._backs[IDS[2]]
    old = dataclasses.replace(back, incarnation=back.incarnation - 1)
    core.handle(Heard(world.now_s, IDS[2], old))
    assert core._backs[IDS[2]][1] == back


def test_who_joins_waits_again_when_the_one_that_told_it_of_the_run_is_back_from_its_disk() -> None:
    core = Restart(IDS[0], 1, SETTINGS, Disk(newest=record()), random.Random(1), now_s=0.0)
    assert core.handle(Heard(0.0, IDS[1], Running(record(126, index=131)))) == [Join(True)]
    others = Back(incarnation=8, newest=record(), claims=())
    assert core.handle(Heard(0.1, IDS[2], others)) == []
    assert core.handle(Heard(0.2, IDS[1], others)) == [Join(False)]
    assert core.phase is Phase.WAITING


def test_a_finished_run_returns_to_an_earlier_step_only_by_force() -> None:
    world = World()
    last = SETTINGS.steps
    for k in range(3):
        claims = (offer(k, 100),) if k == 1 else (offer(k, last), offer(k, 100))
        world.disks[IDS[k]] = Disk(newest=record(last), claims=claims, has_finished=True)
    world.back(0, 1, 2)
    world.pass_time(60.0)
    assert not world.begun
    assert IDS[3].short in world.cores[IDS[0]].waiting_because
    world.cores[IDS[0]].force()
    world.pass_time(30.0)
    assert world.the_record().step == 100


@pytest.mark.parametrize(
    ("step", "returning", "trained", "starts"),
    [(0, 3, False, True), (5, 4, False, True), (5, 3, False, False), (5, 4, True, False)],
    ids=["untrained", "nobody has more", "an absent node may have more", "a node has more"],
)
def test_without_copies_only_the_initial_state_may_lack_stages(step, returning, trained, starts):
    world = World()
    world.disks = {peer: Disk(newest=record(step)) for peer in IDS[:4]}
    world.disks[IDS[0]] = Disk(newest=record(0, index=3)).with_initial(0, 0)
    if trained:
        world.disks[IDS[2]] = Disk(newest=record(step), claims=(offer(2, step),))
    world.back(*range(returning))
    world.pass_time(60)
    assert [begin.record.step for begin in world.begun.values()] == ([0] if starts else [])

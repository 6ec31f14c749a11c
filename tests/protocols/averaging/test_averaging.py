"""The core by hand: what a simulated shell never does, and what needs more peers than a simulated run has."""

from __future__ import annotations

import pytest

from murmura.protocols.averaging.events import (
    ExchangeFailed,
    FetchMean,
    Gathering,
    MeanReady,
    RoundAborted,
    RoundCancelled,
    RoundFinished,
    StartExchange,
)
from murmura.protocols.averaging.messages import (
    Begin,
    Form,
    Have,
    Join,
    Member,
    Noted,
    Prepare,
    Promise,
    Result,
)
from murmura.protocols.averaging.settings import AveragingSpec
from murmura.protocols.core import Blame, ContactsFound, PeerDown, Received, Send
from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import SchemaError
from tests.protocols.averaging.net import LAYOUT, A, B, C, Net


def test_a_group_begins_as_soon_as_all_are_there_whom_the_directory_names() -> None:
    net = Net(A, B, C)
    net.begun()
    for peer in (A, B, C):
        assert [member.peer for member in net.last(peer, StartExchange).members] == [A, B, C]


def test_a_place_that_only_one_of_them_can_reach_holds_it_up_for_no_round() -> None:
    net = Net(A, B, C, lonely := PeerID(b"peer-3"))
    for peer in (B, C):
        net.tell(peer, ContactsFound(0.0, (A, B, C)))
    handle = net.cores[lonely].handle
    net.cores[lonely].handle = lambda event: [
        effect
        for effect in (handle(event) if getattr(event, "peer", None) not in (B, C) else ())
        if getattr(effect, "peer", None) not in (B, C)
    ]
    version = next(
        v for v in range(1, 99) if net.cores[A].contacts.place(0.0, "model", v) == lonely
    )
    for peer in (A, B, C):
        net.want(peer, version)
    net.wait(2.0)
    (begun,) = [effect for effect in net.done[A] if isinstance(effect, StartExchange)]
    assert [member.peer for member in begun.members] == [A, B, C]


def test_it_counts_when_more_than_half_hold_it() -> None:
    net = Net(A, B, C)
    net.begun()
    net.deliver(A)
    assert not [e for e in net.done[A] if isinstance(e, RoundFinished)]
    net.deliver(B)
    assert net.last(A, RoundFinished).members == net.last(B, RoundFinished).members
    net.deliver(C)
    assert net.last(C, RoundFinished).left_out == ()
    assert net.cores[A].accounts["model"].healthy


def test_who_is_a_little_slower_than_most_ends_its_own_exchange() -> None:
    net = Net(A, B, C, answer_s=5.0)
    net.begun()
    net.deliver(A)
    net.deliver(B)
    assert isinstance(net.done[C][-1], StartExchange)  # and fetches nothing again
    net.wait(4)
    net.deliver(C)
    assert net.last(C, RoundFinished).left_out == ()
    assert not [effect for effect in net.done[C] if isinstance(effect, FetchMean)]


def test_who_is_much_slower_fetches_the_mean() -> None:
    net = Net(A, B, C, answer_s=5.0)
    net.begun()
    net.deliver(A)
    net.deliver(B)
    net.wait(6)
    assert net.last(C, FetchMean).holders == (A, B)


def test_who_misses_something_from_all_others_still_fetches_their_mean() -> None:
    """Its own line had failed. Seed 434 of the simulator."""
    net = Net(A, B, C, answer_s=5.0)
    round_id = net.begun()
    others = {peer: net.cores.pop(peer) for peer in (A, B)}
    net.tell(C, ExchangeFailed(net.now_s, round_id, 1, A))
    net.tell(C, ExchangeFailed(net.now_s, round_id, 1, B))
    net.cores.update(others)
    for peer in (A, B):
        net.deliver(peer)
    assert net.last(C, FetchMean).holders == (A, B)


def test_a_round_whose_exchanges_fail_again_and_again_is_given_up() -> None:
    net = Net(A, B, C, answer_s=5.0, attempts_max=3)
    round_id = net.begun()
    for exchange in range(1, 20):
        for peer, other in ((A, B), (B, A), (C, A)):
            net.tell(peer, ExchangeFailed(net.now_s, round_id, exchange, other))
        net.wait(6)
    assert net.last(A, RoundAborted).reason == "too many attempts"


def test_without_one_member_the_others_exchange_again() -> None:
    net = Net(A, B, C)
    round_id = net.begun()
    del net.cores[B]
    net.tell(A, PeerDown(net.now_s, B))
    net.tell(C, PeerDown(net.now_s, B))
    net.tell(A, ExchangeFailed(net.now_s, round_id, 1, B))
    net.wait(12)
    for peer in (A, C):
        again = net.last(peer, StartExchange)
        assert (again.exchange > 1, [m.peer for m in again.members]) == (True, [A, C])
    net.deliver(A)
    net.deliver(C)
    assert net.last(A, RoundFinished).left_out == (B,)
    assert net.last(A, RoundFinished).exchange == net.last(C, RoundFinished).exchange


def test_who_has_promised_says_have_in_no_earlier_attempt_and_what_it_holds_is_taken_over() -> None:
    net = Net(A, B, C)
    round_id = net.begun()
    others = {peer: net.cores.pop(peer) for peer in (A, C)}
    net.tell(B, Received(net.now_s, A, Prepare(round_id, 2)))
    net.deliver(B)
    net.cores.update(others)
    assert not [e for e in net.done[B] if isinstance(e, RoundFinished)]
    here = net.cores[B]._wants["model"].round
    assert here is not None
    assert here._accepted == 0
    net.tell(A, ExchangeFailed(net.now_s, round_id, 1, C))  # A prepares attempt 2 now
    fetch = net.last(A, FetchMean)
    assert (fetch.exchange, fetch.holders) == (1, (B,))
    assert here._accepted == 2
    net.tell(A, MeanReady(net.now_s, round_id, 1, fetch.digests))
    assert net.last(A, RoundFinished).members == net.last(B, RoundFinished).members


@pytest.mark.parametrize("every_s", [1, 12])
def test_a_member_that_prepares_attempts_and_begins_none_does_not_end_a_round(every_s: int) -> None:
    net = Net(A, B, C)
    round_id = net.begun()
    del net.cores[C]
    for _ in range(60 // every_s):
        here = net.cores[A]._wants["model"].round
        assert here is not None
        mine = [n for n in range(2, here._attempts_end + 1) if here._owner(n) == C]
        for attempt in (mine[-1], *(n for n in mine if n > here._promised)):
            for peer in (A, B):
                net.tell(peer, Received(net.now_s, C, Prepare(round_id, attempt)))
        for peer in (A, B):
            net.deliver(peer)
        net.wait(every_s)
        if "model" not in net.cores[A]._wants and "model" not in net.cores[B]._wants:
            break
    assert net.last(A, RoundFinished).members == net.last(B, RoundFinished).members


def test_a_member_that_cannot_keep_up_gives_the_round_up_by_itself() -> None:
    net = Net(A, B, C)
    round_id = net.begun()
    net.tell(A, ExchangeFailed(net.now_s, round_id, 1, A))
    assert net.last(A, RoundAborted).reason == "this node is too slow"
    assert net.last(A, RoundAborted).begun


def test_a_version_that_has_begun_is_not_wanted_again() -> None:
    net = Net(A, B)
    net.begun()
    for peer in (A, B):
        net.deliver(peer)
    with pytest.raises(LocalProtocolError):
        net.want(A, 1)
    net.want(A, 2)
    with pytest.raises(LocalProtocolError):
        net.want(A, 3)  # one at a time


def test_a_round_that_was_cancelled_after_it_began_is_not_wanted_again() -> None:
    net = Net(A, B, C)
    net.begun()
    net.tell(A, RoundCancelled(net.now_s, "model"))
    with pytest.raises(LocalProtocolError):
        net.want(A, 1)  # our vector may be in the others' mean
    net.want(A, 2)


def test_a_round_that_was_cancelled_before_may_be_wanted_again() -> None:
    net = Net(A, B)
    net.want(A)
    net.tell(A, RoundCancelled(net.now_s, "model"))
    net.want(A)


@pytest.mark.parametrize("weight", [0.0, -1.0, 1e7, float("nan")])
def test_a_weight_that_is_none_is_ours_to_refuse_or_our_peers_to_be_blamed_for(
    weight: float,
) -> None:
    net = Net(A, B)
    with pytest.raises(LocalProtocolError):
        net.want(A, weight=weight)
    net.tell(A, Received(0.0, B, Join("model", 1, LAYOUT, weight, 0.0)))
    assert net.last(A, Blame).peer == B


def test_a_mean_that_nobody_asked_for_is_a_bug_here() -> None:
    net = Net(A, B)
    round_id = net.begun()
    with pytest.raises(LocalProtocolError):
        net.tell(A, MeanReady(net.now_s, round_id, 9, (b"d" * 32,) * 2))


def test_meetings_and_what_others_say_are_bounded() -> None:
    net = Net(A)
    core = net.cores[A]
    net.want(A)
    strangers = [PeerID(b"peer%06d" % index) for index in range(3000)]
    net.tell(A, ContactsFound(0.0, tuple(strangers)))
    for version, peer in enumerate(strangers):
        net.tell(A, Received(0.0, peer, Join("model", 1, LAYOUT, 1.0, 0.0)))
        net.tell(A, Received(0.0, peer, Join(f"key {version}", version, LAYOUT, 1.0, 0.0)))
    assert core.held < 64 + 1024 + 256 + 10


def test_two_lists_of_members_under_one_number_are_two_rounds() -> None:
    net = Net(A, B, C)
    net.want(A)
    place = net.cores[A]._wants["model"].place
    members = tuple(Member(peer, 1.0, 0.0) for peer in (A, B))
    others = tuple(Member(peer, 1.0, 0.0) for peer in (A, C))
    one = Form("model", 1, LAYOUT, 5, 0.0, members)
    two = Form("model", 1, LAYOUT, 5, 0.0, others)
    net.tell(A, Received(0.0, place, one))
    first = net.cores[A]._wants["model"].round
    net.tell(A, Received(0.0, place, two))
    second = net.cores[A]._wants["model"].round
    assert first is not None
    assert second is not None
    assert first.round_id != second.round_id


@pytest.mark.parametrize(
    "group", [(0, 1), (0, 0, 1), (0, 1, 3)], ids=["not all", "one twice", "one that is none"]
)
def test_a_begin_that_makes_no_sense_is_blamed(group: tuple[int, ...]) -> None:
    net = Net(A, B, C)
    round_id = net.begun()
    place = net.cores[A]._wants["model"].round
    assert place is not None
    net.tell(A, Received(net.now_s, place.meeting, Begin(round_id, 1, group)))
    assert net.last(A, Blame).peer == place.meeting


def test_who_begins_an_attempt_of_another_member_is_blamed() -> None:
    net = Net(A, B, C)
    round_id = net.begun()
    net.tell(A, Received(net.now_s, C, Begin(round_id, 3, (0, 1, 2))))  # B's
    assert net.last(A, Blame).peer == C


def test_a_promise_of_what_cannot_be_is_blamed() -> None:
    net = Net(A, B, C)
    round_id = net.begun()
    del net.cores[B], net.cores[C]
    net.tell(A, ExchangeFailed(net.now_s, round_id, 1, B))  # A owns attempt 2
    result = Result(7, (0, 1), (b"d" * 32,) * 2)
    net.tell(A, Received(net.now_s, C, Promise(round_id, 2, 0, result)))
    assert net.last(A, Blame).peer == C


def test_settings_that_contradict_each_other_are_refused() -> None:
    with pytest.raises(SchemaError):
        AveragingSpec(gather_floor_s=5.0, gather_ceiling_s=1.0)
    with pytest.raises(SchemaError):
        AveragingSpec(exchange_floor_s=500.0, exchange_ceiling_s=100.0)


RESULTS_THAT_CANNOT_BE = pytest.mark.parametrize(
    "result",
    [
        Result(1, (9, 0, 1), (b"d" * 32,) * 3),
        Result(1, (0, 1, 2), (b"d" * 32,) * 2),
        Result(1, (1, 1), (b"d" * 32,) * 2),
        Result(1, (2,), (b"d" * 32,)),
        Result(2, (0, 1), (b"d" * 32,) * 2),
    ],
    ids=["of who is none", "without a digest", "one twice", "of one alone", "of what follows"],
)


@RESULTS_THAT_CANNOT_BE
def test_a_promise_of_a_result_that_cannot_be_is_not_taken_over(result: Result) -> None:
    net = Net(A, B, C)
    round_id = net.begun()
    del net.cores[B], net.cores[C]
    net.tell(A, ExchangeFailed(net.now_s, round_id, 1, B))  # A owns attempt 2
    net.tell(A, Received(net.now_s, C, Promise(round_id, 2, 1, result)))
    net.wait(11)
    assert net.last(A, Blame).peer == C
    assert not [e for e in net.done[A] if isinstance(e, FetchMean)]


@RESULTS_THAT_CANNOT_BE
def test_who_says_to_have_what_cannot_be_is_blamed(result: Result) -> None:
    net = Net(A, B, C)
    round_id = net.begun()
    del net.cores[B], net.cores[C]
    for liar in (B, C):
        net.tell(A, Received(net.now_s, liar, Have(round_id, 1, result)))
        assert net.last(A, Blame).peer == liar
    assert not [e for e in net.done[A] if isinstance(e, FetchMean)]


def test_a_mean_that_takes_long_to_fetch_is_not_begun_anew() -> None:
    net = Net(A, B, C, answer_s=1.0)
    round_id = net.begun()
    del net.cores[B], net.cores[C]
    net.tell(A, Received(net.now_s, B, Begin(round_id, 3, (1, 2))))  # we are left out
    result = Result(3, (1, 2), (b"d" * 32,) * 2)
    for peer in (B, C):
        net.tell(A, Received(net.now_s, peer, Have(round_id, 3, result)))
    net.wait(60)
    assert len([e for e in net.done[A] if isinstance(e, FetchMean)]) == 1


def test_one_peer_cannot_take_all_the_room_for_meetings() -> None:
    net = Net(A, B)
    stranger = PeerID(b"stranger")
    for index in range(200):
        net.tell(A, Received(0.0, stranger, Join(f"key {index}", 1, LAYOUT, 1.0, 0.0)))
    effects = net.cores[A].handle(Received(0.0, B, Join("model", 1, LAYOUT, 1.0, 0.0)))
    assert [type(e.message) for e in effects if isinstance(e, Send) and e.peer == B] == [Noted]
    net.want(A)
    net.want(B)
    net.wait(5)
    assert net.last(B, StartExchange).key == "model"


def test_two_that_have_finished_do_not_answer_each_other_for_ever() -> None:
    """Each had said Have in another attempt, and took the other for one that lags."""
    net = Net(A, B, C)
    round_id = net.begun()
    net.deliver(A)
    net.deliver(B)
    (ended,) = net.cores[A]._ended.values()
    assert ended.round.finished is not None
    later = Have(round_id, 3, ended.round.finished)
    answers = [net.cores[A].handle(Received(net.now_s, B, later)) for _ in range(3)]
    assert [len(effects) for effects in answers] == [1, 0, 0]
    net.now_s += 5.0
    assert net.cores[A].handle(Received(net.now_s, B, later)), "the first may have been lost"


def test_a_late_peer_that_is_its_own_rendezvous_peer_does_not_wait_for_a_running_round() -> None:
    net = Net(A, B, C, gather_ceiling_s=150.0)
    for peer in (A, B):
        net.cores[peer].expect(Gathering(frozenset({A, B} - {peer}), 1.0, 150.0))
    version = next(v for v in range(1, 99) if net.cores[C].contacts.place(0.0, "model", v) == C)
    for peer in (A, B):
        net.want(peer, version)
    net.wait(0.2)
    assert len(net.last(A, StartExchange).members) == 2
    net.want(C, version)
    net.wait(0.2)
    assert net.last(C, RoundAborted).version == version

"""When a member stores its cards, calls others and fetches experts."""

import random
from dataclasses import replace

import pytest

from murmura.protocols.core import Blame, ContactsFound, LookForContacts, Tick
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.routed.attempts import RETRY_S
from murmura.protocols.routed.card import Listing
from murmura.protocols.routed.events import (
    Announce,
    Backed,
    Called,
    CheckFiles,
    DigestsFound,
    Exchange,
    Exchanged,
    Fetch,
    FetchEnded,
    FilesChecked,
    ListsFailed,
    ListsStored,
    Rejected,
    StoreLists,
)
from murmura.protocols.routed.replicator import (
    CALLS_MAX,
    CHECK_FILES_S,
    DOWNLOADS_MAX,
    REVIEW_S,
    Replicator,
)
from testkit.fakes.signer import SeededSigner
from tests.protocols.routed.cards import ANN, BOB, ME, card, catalog

FULL = "the disk is full"


def started(*cards, fetches=True, **options):
    core = Replicator(catalog(*cards, **options), random.Random(0), fetches=fetches)
    core.handle(FilesChecked(0.0, ()))
    assert core.handle(Tick(0.0)) == [Announce(Listing(cards).digest)]
    return core


def after(core, event):
    """Return the effects of the review that follows an event."""
    core.handle(event)
    return core.handle(Tick(event.now_s))


def offered(core, *cards):
    return after(core, Called(1.0, BOB.peer_id, Listing(cards)))


def test_members_exchange_once_for_each_change_of_either_digest():
    core = started()
    call = Exchange(ANN.peer_id, Listing())
    assert after(core, DigestsFound(1.0, {ANN.peer_id: b"1"})) == [call]
    assert after(core, DigestsFound(2.0, {ANN.peer_id: b"2"})) == []
    assert after(core, Exchanged(3.0, ANN.peer_id, Listing())) == [call]
    assert after(core, Exchanged(4.0, ANN.peer_id, Listing())) == []
    ours = Listing((card(ME),))
    assert after(core, Backed(5.0, card(ME))) == [StoreLists()]
    assert not core.has_stored_own
    assert core.handle(ListsStored(6.0, ours, ())) == [
        Announce(ours.digest),
        Exchange(ANN.peer_id, ours),
    ]
    assert core.has_stored_own


def test_a_silent_member_is_no_copy_and_is_called_again_later():
    core = started(card(ME))
    assert core.handle(Called(1.0, BOB.peer_id, core.confirmed)) == [LookForContacts()]
    (call,) = after(core, DigestsFound(1.0, {BOB.peer_id: b""}))
    assert core.catalog.copies == 1
    assert after(core, Exchanged(2.0, BOB.peer_id, None)) == []
    assert core.catalog.copies == 0
    assert core.handle(Tick(2.0 + RETRY_S)) == [call]


def test_a_member_whose_record_vanished_during_a_call_is_called_when_it_returns():
    core = started()
    (call,) = after(core, DigestsFound(1.0, {BOB.peer_id: b""}))
    after(core, DigestsFound(2.0, {}))
    after(core, Exchanged(3.0, BOB.peer_id, Listing()))
    after(core, ContactsFound(4.0, ()))
    assert not core.catalog.members
    assert after(core, DigestsFound(5.0, {BOB.peer_id: b""})) == [call]


def test_members_that_time_out_do_not_starve_the_others():
    core = started()
    peers = [PeerID(b"peer%d" % number) for number in range(3 * CALLS_MAX)]
    called = []
    core.handle(DigestsFound(1.0, dict.fromkeys(peers, b"")))
    for now_s in (1.0, 9.0, 17.0):
        calls = core.handle(Tick(now_s))
        assert len(calls) == CALLS_MAX
        for call in calls:
            called.append(call.peer)
            core.handle(Exchanged(now_s + 1, call.peer, None))
    assert called == peers


def test_a_burst_of_calls_causes_one_review():
    core = started()
    offered(core)
    assert offered(core, card(ANN)) == []
    assert 1.0 < core.wake_at_s < 1.0 + REVIEW_S
    assert core.handle(Tick(core.wake_at_s)) == [Fetch(card(ANN), (BOB.peer_id,))]


def test_a_full_disk_confirms_withdrawals_but_no_experts_of_others():
    core = started()
    withdrawal = card(BOB, withdrawn=True)
    core.handle(Backed(1.0, card(ANN)))
    assert offered(core, withdrawal) == [StoreLists()]
    assert core.handle(ListsFailed(2.0, FULL)) == [Announce(Listing((withdrawal,)).digest)]
    assert (core.problem, core.wake_at_s) == (FULL, 2.0 + REVIEW_S)
    assert core.handle(Tick(core.wake_at_s)) == [StoreLists()]
    core.handle(ListsStored(3.0, core.catalog.listing, ()))
    assert (core.problem, len(core.confirmed.cards)) == ("", 2)


def test_a_failed_download_is_repeated_and_reported_while_it_is_wanted():
    core = started()
    (fetch,) = offered(core, card(ANN))
    assert after(core, FetchEnded(2.0, fetch.card, ok=False, disk_problem=FULL)) == []
    assert core.handle(Tick(2.0 + RETRY_S)) == [fetch]
    assert core.problem == FULL
    after(core, ContactsFound(10.0, ()))
    assert not core.problem


def test_downloads_are_limited_and_need_a_way_to_check_them():
    cards = [card(SeededSigner(number), number) for number in range(1, DOWNLOADS_MAX + 3)]
    assert len(offered(started(), *cards)) == DOWNLOADS_MAX
    assert offered(started(fetches=False), *cards) == []


def test_a_card_that_names_the_file_of_another_does_not_block_it():
    core = started()
    cards = {card(BOB), card(ANN)}
    (fetch,) = offered(core, card(BOB), card(ANN))
    for now_s in range(10, 200, 10):
        cards.discard(fetch.card)
        core.handle(FilesChecked(now_s, ()))
        core.handle(FetchEnded(now_s, fetch.card, ok=False))
        (fetch,) = core.handle(Tick(now_s + RETRY_S))
    assert not cards


def test_an_invalid_file_blames_its_author_and_donors_and_is_not_fetched_again():
    core = started()
    (fetch,) = offered(core, card(ANN))
    blamed = core.handle(Rejected(2.0, fetch, "not finite"))
    assert set(blamed) == {Blame(ANN.peer_id, "not finite"), Blame(BOB.peer_id, "not finite")}
    assert after(core, FetchEnded(2.0, fetch.card, ok=True)) == []


def test_a_forged_listing_changes_nothing():
    core = started(card(ANN))
    with pytest.raises(RemoteProtocolError):
        offered(core, replace(card(ANN), version=2, sha256=""))
    assert (core.confirmed.cards, list(core.catalog.members)) == ((card(ANN),), [])


def test_a_lost_file_is_fetched_again():
    core = started(card(ANN))
    assert offered(core, card(ANN)) == []
    assert core.handle(Tick(CHECK_FILES_S)) == [CheckFiles()]
    assert after(core, FilesChecked(40.0, (card(ANN),))) == [StoreLists()]
    assert Fetch(card(ANN), (BOB.peer_id,)) in core.handle(ListsStored(40.0, Listing(), ()))


def test_a_ban_takes_effect_without_an_event():
    banned = set()
    core = started(card(ANN), banned=banned)
    banned.add(ANN.peer_id)
    assert core.handle(Tick(core.wake_at_s)) == [StoreLists()]
    assert core.confirmed == Listing()

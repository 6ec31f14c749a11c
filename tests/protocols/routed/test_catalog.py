"""Which cards a node holds, and which experts it fetches."""

from dataclasses import replace

import pytest

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import RunID
from murmura.protocols.routed.card import Listing, by_name, expert_name
from murmura.protocols.schema import SchemaError
from tests.protocols.routed.cards import ANN, BOB, ME, card, catalog


def test_an_update_replaces_an_expert_only_once_it_is_stored():
    held = catalog(old := card(ANN))
    held.hear_untrusted(BOB.peer_id, Listing((new := card(ANN, 2),)))
    assert (held.listing.cards, held.wanted()) == ((old,), {new: [BOB.peer_id]})
    assert held.add(new)
    assert (held.listing.cards, held.wanted()) == ((new,), {})


def test_a_withdrawal_applies_at_once_and_a_replay_does_not_undo_it():
    held = catalog(old := card(ANN))
    held.hear_untrusted(BOB.peer_id, Listing((withdrawal := card(ANN, 2, withdrawn=True),)))
    held.hear_untrusted(BOB.peer_id, Listing((old,)))
    assert not held.add(old)
    assert (held.listing.cards, held.wanted()) == ((withdrawal,), {})


@pytest.mark.parametrize(
    "forged",
    [
        replace(card(BOB, 2, withdrawn=True), author=ANN.peer_id),
        replace(card(ANN), version=2, sha256=""),
        card(ANN, 2, withdrawn=True, run=RunID(bytes([1]) * 32)),
    ],
)
def test_a_card_that_its_author_has_not_signed_for_this_run_changes_nothing(forged):
    held = catalog(card(ANN))
    with pytest.raises(RemoteProtocolError, match="not signed"):
        held.hear_untrusted(BOB.peer_id, Listing((forged,)))
    assert held.listing.cards == (card(ANN),)


def test_a_banned_author_is_dropped_although_others_still_list_it():
    held = catalog(card(ANN), banned=[ANN.peer_id])
    held.drop_excluded()
    held.hear_untrusted(BOB.peer_id, Listing((card(ANN),)))
    assert (held.listing.cards, held.wanted()) == ((), {})


def test_a_full_catalog_takes_only_updates_and_its_own_expert():
    held = catalog(card(ANN), experts_max=1)
    assert [held.add(each) for each in (card(BOB), card(ANN, 2), card(ME))] == [False, True, True]


def test_a_rejected_expert_is_not_fetched_again():
    held = catalog()
    held.hear_untrusted(ANN.peer_id, Listing((card(ANN),)))
    held.reject(card(ANN))
    assert not held.wanted()


def test_names_are_distinct_and_safe_as_directories():
    assert len(by_name([card(ANN), card(BOB)])) == 2
    assert expert_name("../Ann's PC", ANN.peer_id) == "ann-s-pc"
    for name in ("../a", "base"):
        with pytest.raises(SchemaError):
            replace(card(ANN), name=name)


@pytest.mark.parametrize("is_expelled", [False, True])
def test_a_readmitted_author_gets_its_expert_back_unless_the_owner_had_banned_it(is_expelled):
    banned = [ANN.peer_id]
    held = catalog(card(ANN), banned=banned, expelled=banned * is_expelled)
    held.drop_excluded()
    banned.clear()
    held.drop_excluded()
    assert (held.listing.cards, held.aside) == (() if is_expelled else (card(ANN),), ())


def test_lifting_a_ban_does_not_revive_a_withdrawn_expert():
    held = catalog(card(ANN), banned=(banned := [ANN.peer_id]))
    held.drop_excluded()
    held.hear_untrusted(BOB.peer_id, Listing((withdrawal := card(ANN, 2, withdrawn=True),)))
    held.drop_excluded()
    banned.clear()
    held.drop_excluded()
    held.hear_untrusted(BOB.peer_id, Listing((card(ANN),)))
    assert (held.listing.cards, held.aside, held.wanted()) == ((withdrawal,), (), {})


def test_experts_that_are_set_aside_are_bounded_and_leave_room():
    held = catalog(card(ANN), experts_max=1, banned=(banned := [ANN.peer_id]))
    held.drop_excluded()
    assert held.add(card(BOB))
    banned.append(BOB.peer_id)
    held.drop_excluded()
    assert held.aside == (card(BOB),)


def test_losing_the_file_of_an_expert_does_not_restore_a_lifted_withdrawal():
    held = catalog(published := card(ME, 3))
    held.lose(published)
    held.hear_untrusted(BOB.peer_id, Listing((card(ME, 2, withdrawn=True),)))
    assert (held.own, held.next_version(0.0)) == (None, 4)

"""Tokens, passes and rooms."""

import random

import pytest

from murmura.protocols.network.codes import CodeError
from murmura.protocols.network.invite import Invite, InviteError, invite_from_text
from murmura.protocols.network.relay_access import Rooms, room_of, token_from_text
from testkit.protocols.relays import ONE, OTHER, PEERS, TOKEN


def test_a_token_survives_pasting_but_no_typo():
    text = TOKEN.to_text()
    rng = random.Random(0)
    for at in rng.sample(range(len(text)), 50):
        assert token_from_text(f' "{text[:at]}\r\n{text[at:]}"\n') == TOKEN
        for damaged in (text[:at], text[:at] + rng.choice("0z\u00e9\0") + text[at:], text * 99):
            with pytest.raises(CodeError):
                token_from_text(damaged)


def test_an_invite_carries_a_pass_for_one_room():
    invite = Invite(run=ONE, relay=TOKEN.pass_for(ONE))
    assert invite_from_text(invite.to_text()) == invite
    assert invite.relay.key not in (TOKEN.secret, TOKEN.pass_for(OTHER).key)
    assert len({ONE, room_of(ONE, None), room_of(ONE, b"k" * 32), room_of(OTHER, None)}) == 4
    with pytest.raises(InviteError, match="--relay-token"):
        invite_from_text(TOKEN.to_text())


def test_rooms_are_separate():
    rooms = Rooms()
    first, second, outsider, *unknown = PEERS[:5]
    rooms.enter(first, ONE, PEERS)
    assert rooms.enter(outsider, OTHER, PEERS).peers == ()
    assert rooms.enter(second, ONE, PEERS).peers == (first,)
    assert rooms.are_together(first, second)
    assert not rooms.are_together(first, outsider)
    assert not rooms.are_together(*unknown)


def test_a_full_room_admits_a_peer_once_another_has_left():
    rooms = Rooms()
    assert all(rooms.enter(peer, ONE, PEERS) for peer in PEERS[:-1] * 2)
    assert rooms.enter(PEERS[-1], ONE, PEERS) is None
    assert rooms.enter(PEERS[-1], ONE, PEERS[1:])

"""Announcements: what is spread, how often, and who is remembered."""

from __future__ import annotations

import contextlib
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.consensus.announcements import SPREADERS_MAX, Announcer
from murmura.protocols.pipeline.messages import (
    Announcement,
    decode_announcement_untrusted,
    encode_announcement,
)


def test_nothing_is_spread_while_the_members_stay_as_they_are() -> None:
    assert Announcer(1.0).due(100.0) is None


def test_a_change_is_spread_once() -> None:
    announcer = Announcer(1.0)
    announcer.members_changed(7)
    assert announcer.due(0.0) == Announcement(7)
    assert announcer.due(100.0) is None


def test_of_changes_in_a_row_the_last_is_spread_when_the_pause_is_over() -> None:
    announcer = Announcer(1.0)
    announcer.members_changed(7)
    announcer.due(0.0)
    announcer.members_changed(8)
    announcer.members_changed(9)
    assert announcer.due(0.5) is None
    assert announcer.due(1.0) == Announcement(9)


def test_the_newest_spreaders_are_remembered() -> None:
    announcer = Announcer(1.0)
    peers = [PeerID(b"spreader%02d" % number) for number in range(SPREADERS_MAX + 3)]
    for peer in peers:
        announcer.remember(peer)
    announcer.remember(peers[-3])
    assert len(announcer.spreaders) == SPREADERS_MAX
    assert announcer.spreaders[:3] == (peers[-3], peers[-1], peers[-2])


def test_an_announcement_survives_the_wire() -> None:
    assert decode_announcement_untrusted(encode_announcement(Announcement(2**30))) == Announcement(
        2**30
    )


@pytest.mark.parametrize(
    "data",
    [{"index": -1}, {"index": 2**40}, {"index": "7"}, {}, {"index": 1, "more": 2}, [1], b"x" * 100],
)
def test_what_is_no_announcement_blames_the_sender(data: Any) -> None:
    with pytest.raises(RemoteProtocolError):
        decode_announcement_untrusted(bytes(msgpack.packb(data)))


@given(st.binary(max_size=64))
def test_any_bytes_are_an_announcement_or_blame_the_sender(raw: bytes) -> None:
    with contextlib.suppress(RemoteProtocolError):
        assert isinstance(decode_announcement_untrusted(raw), Announcement)

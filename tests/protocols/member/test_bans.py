"""Bans end, the owner's word goes before evidence, and there is never an endless list of them."""

from __future__ import annotations

from murmura.protocols.ids import PeerID
from murmura.protocols.member.bans import BANS_MAX, Ban, Bans

LIAR, OTHER = PeerID(b"liar"), PeerID(b"other")


def ban(peer: PeerID = LIAR, *, until_s: float = 100.0, **more: object) -> Ban:
    return Ban(peer=peer, since_s=0.0, until_s=until_s, **more)  # type: ignore[arg-type]


def test_a_ban_ends() -> None:
    bans = Bans()
    assert bans.add(ban(), 0.0)
    assert bans.is_banned(LIAR, 99.0)
    assert not bans.is_banned(LIAR, 100.0)
    assert not bans.is_banned(OTHER, 1.0)


def test_evidence_against_who_is_banned_already_changes_nothing() -> None:
    bans = Bans([ban(reason="by hand")])
    assert not bans.add(ban(until_s=500.0, proof=b"p"), 1.0)
    assert [kept.reason for kept in bans.live(1.0)] == ["by hand"]
    assert bans.add(ban(until_s=500.0, proof=b"p"), 100.0)


def test_no_evidence_bans_whom_the_owner_has_pardoned() -> None:
    bans = Bans([ban(proof=b"p")])
    assert bans.add(ban(pardoned=True), 1.0)
    assert not bans.add(ban(until_s=500.0, proof=b"another"), 2.0)
    assert not bans.is_banned(LIAR, 2.0)
    assert bans.add(ban(), 3.0), "but the owner may change its mind"
    assert bans.is_banned(LIAR, 4.0)


def test_a_full_list_forgets_what_has_ended_and_then_evidence() -> None:
    bans = Bans([ban(PeerID(b"own%05d" % n)) for n in range(BANS_MAX - 1)])
    bans.add(ban(OTHER, proof=b"p"), 0.0)
    bans.add(ban(LIAR), 0.0)
    assert not bans.is_banned(OTHER, 1.0)
    assert len(bans.live(1.0)) == BANS_MAX
    bans.add(ban(OTHER, until_s=300.0), 200.0)
    assert [kept.peer for kept in bans.live(200.0)] == [OTHER]

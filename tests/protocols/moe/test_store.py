from __future__ import annotations

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.messages import SnapshotOffer
from murmura.protocols.moe.store import Store
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.moe.view import HostRecord

UID = ExpertUID("ffn", (0, 1))
HOST, NEXT, LIAR = PeerID(b"host"), PeerID(b"next"), PeerID(b"liar")


def offer(generation: int, version: int, host: PeerID) -> SnapshotOffer:
    root = b"%016d%016d" % (generation, version)
    return SnapshotOffer(str(UID), generation, version, root, host, bytes(64))


def store_with(kept: SnapshotOffer) -> Store:
    store = Store()
    assert store.put(UID, kept, [HostRecord(kept.epoch, kept.host)])
    return store


def test_the_newest_of_one_host_is_kept() -> None:
    store = store_with(offer(1, 5, HOST))
    host_records = [HostRecord(1, HOST)]
    assert store.judge(UID, offer(1, 5, HOST), host_records) == "kept"
    assert store.judge(UID, offer(1, 4, HOST), host_records) == "old"
    assert store.judge(UID, offer(1, 6, HOST), host_records) == "fetch"


def test_nobody_but_the_host_that_the_directory_names_replaces_what_is_kept() -> None:
    kept = offer(1, 5, HOST)
    for host_records in ([], [HostRecord(1, HOST)]):
        store = store_with(kept)
        assert store.judge(UID, offer(1 << 50, 9, LIAR), host_records) == "overtaken"
        assert not store.put(UID, offer(1 << 50, 9, LIAR), host_records)
        assert store.offers[UID] == kept


def test_nothing_is_kept_of_a_host_that_the_directory_does_not_name_yet() -> None:
    store = Store()
    assert store.judge(UID, offer(1, 5, HOST), []) == "overtaken"
    assert not store.put(UID, offer(1, 5, HOST), [HostRecord(1, NEXT)])
    assert store.put(UID, offer(1, 5, HOST), [HostRecord(1, HOST)])
    assert store.judge(UID, offer(1, 6, HOST), []) == "fetch", "it was named before"


def test_the_named_host_replaces_what_a_liar_signed_however_new_it_seems() -> None:
    store = store_with(offer(1 << 50, 9, LIAR))
    assert store.judge(UID, offer(2, 0, NEXT), [HostRecord(2, NEXT)]) == "fetch"


def test_what_was_given_up_is_kept_unless_a_newer_one_is_here() -> None:
    store = store_with(offer(2, 1, NEXT))
    assert not store.put_own(UID, offer(1, 7, HOST))
    assert store.put_own(UID, offer(2, 3, HOST))
    assert store.offers[UID].host == HOST

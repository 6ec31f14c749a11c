"""Records that peers send directly complete a lookup, within bounds."""

import msgpack
import pytest

from murmura.protocols.frames import Limits
from murmura.protocols.network.direct_records import (
    LIFETIME_S,
    PEERS_MAX,
    DirectRecords,
    OwnRecords,
    own_records,
)
from murmura.protocols.network.records import VALUE_BYTES_MAX, key_digest
from murmura.protocols.schema import decode, encode
from murmura.protocols.wire.ports import DirectoryRecord
from testkit.fakes.signer import SeededSigner

PEERS = [SeededSigner(seed).peer_id for seed in range(PEERS_MAX + 1)]
SENDER, OTHER = PEERS[:2]


def values(table, now_s, *found, key="key"):
    return {record.peer: record.value for record in table.merged(now_s, key, found)}


def stored(peer, issued_s):
    return DirectoryRecord(peer, b"stored", issued_s + 300, issued_s)


@pytest.fixture
def table():
    table = DirectRecords()
    table.receive(100.0, SENDER, own_records({"key": b"sent"}))
    return table


def test_a_sender_replaces_or_withdraws_only_its_own_records(table):
    found = stored(SENDER, 90), stored(OTHER, 90)
    assert values(table, 101, *found) == {SENDER: b"sent", OTHER: b"stored"}
    assert values(table, 101, *found, key="other key") == {OTHER: b"stored"}


def test_the_dht_counts_again_once_it_has_a_newer_record(table):
    assert values(table, 106, stored(SENDER, 105)) == {SENDER: b"stored"}


@pytest.mark.parametrize("now_s", [100 + LIFETIME_S, 0.0])
def test_records_expire_also_if_our_clock_is_set_back(table, now_s):
    assert not values(table, now_s)


def test_new_identities_cannot_displace_a_sender(table):
    for peer in PEERS:
        table.receive(101.0, peer, own_records({}))
    assert table.senders(101.0) == set(PEERS[:PEERS_MAX])


@pytest.mark.parametrize("size", [0, 300, VALUE_BYTES_MAX])
def test_the_first_of_too_many_records_fit_a_frame(size):
    message = own_records({str(number): bytes(size) for number in range(2000)})
    assert message.records[0].digest == key_digest("0")
    assert len(msgpack.packb(encode(message))) < Limits().header_bytes_max - 1024
    assert decode(OwnRecords, encode(message)) == message

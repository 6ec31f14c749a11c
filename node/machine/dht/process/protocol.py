"""hivemind's DHT protocol, hardened to accept only verifiable data.

`DirectoryProtocol` closes these gaps in hivemind:
- A newer expiry always wins. Here the storing node checks that each record is signed by the PeerID
  in its sub-key, is for this key, and expires within the horizon. Values need a sub-key.
- DHT IDs are not tied to peers. Here an ID is the hash of the PeerID, and other IDs claimed for a
  peer or its neighbours are rejected, so an attacker cannot choose IDs to surround a key.
- One bad entry discards a whole response, and storage is unbounded. Here entries are checked
  individually, and `RecordStore` enforces quotas.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

from murmura.node.machine.dht.process import lean_hivemind  # noqa: F401 - must come before hivemind

# isort: split
from hivemind.dht.protocol import DHTProtocol
from hivemind.dht.routing import DHTID
from hivemind.dht.storage import DictionaryDHTValue
from hivemind.dht.validation import DHTRecord, RecordValidatorBase
from hivemind.p2p import P2PContext
from hivemind.p2p import PeerID as HivemindPeerID
from hivemind.proto import dht_pb2
from hivemind.utils import get_dht_time
from hivemind.utils.timed_storage import ValueWithExpiration

from murmura.node.machine.dht.messages import RECORDS_MAX, Greeting
from murmura.node.machine.dht.process.allowance import Allowance
from murmura.node.machine.dht.process.batches import MESSAGE_BYTES_MAX, as_many_as_fit, batches
from murmura.node.machine.dht.process.record_store import RecordStore, StoredRecord, StoreLimits
from murmura.node.machine.dht.process.search import Search
from murmura.node.machine.host.identity import verify_signature
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.network.records import (
    RecordRefusedError,
    Refusal,
    Statement,
    open_record_untrusted,
)

log = logging.getLogger(__name__)

RPC_TIMEOUT_S: Final = 3.0
RECORDS_PER_STORE_MAX: Final = 256
"""Records per request. A peer with more sends further requests."""
ENTRY_BYTES: Final = 64
"""Per-record message overhead: the sub-key, the expiry and their framing."""
FORGED_PER_ANSWER_MAX: Final = 8
"""After this many forgeries (0.14 ms each) the response is dropped: honest nodes store none."""

RECORDS_PER_SECOND: Final = 64.0
"""Sustained verification rate per peer: 1% of a core. An honest node renews ~10 records a minute."""
RECORDS_AT_ONCE: Final = 4096.0
"""The burst size. A neighbour hands a few thousand records to a joining peer."""
BYTES_PER_RECORD: Final = 256
"""Decoding this many bytes of a value costs no more than verifying one record."""
REQUEST_COST: Final = 0.25
"""The fixed cost of a request, in records: 0.3 ms here and in p2pd."""


class RecordChecker(RecordValidatorBase):  # type: ignore[misc]  # hivemind ships no types
    """Verifies records for both stores and reads, and counts the rejections of each."""

    def __init__(self, limits: StoreLimits) -> None:
        self.store = RecordStore(limits)
        self.allowance = Allowance(rate=RECORDS_PER_SECOND, burst=RECORDS_AT_ONCE)
        self.refused_stores: Counter[str] = Counter()
        self.refused_reads: Counter[str] = Counter()

    def open_untrusted(
        self, digest: bytes, subkey: bytes, raw: bytes, expires_s: float
    ) -> Statement:
        """Check a record and the envelope hivemind carries it in. Raises RecordRefusedError only."""
        statement = open_record_untrusted(
            raw, digest=digest, owner=subkey, now_s=get_dht_time(), verify=verify_signature
        )
        if statement.expires_s != expires_s:
            raise RecordRefusedError(
                Refusal.MALFORMED, "a record whose envelope has another expiry"
            )
        return statement

    def validate(self, record: DHTRecord) -> bool:
        """Reject values without a sub-key. Records that have one bypass this method."""
        self.refused_reads[Refusal.MALFORMED] += 1
        return False


class StoredDictionaries:
    """Adapts the record store for hivemind's find responses and key handover to new neighbours."""

    def __init__(self, store: RecordStore) -> None:
        self._store = store
        self._rng = random.Random()
        self.bytes_per_key = MESSAGE_BYTES_MAX
        """The size limit per key in one response."""

    def get(self, key_id: Any) -> Any:
        """Return a fresh dictionary of the live records under the key, as many as fit the answer, or None."""
        records = self._store.find(key_id.to_bytes(), get_dht_time())
        sizes = [len(record.raw) + ENTRY_BYTES for record in records]
        fitting = as_many_as_fit(records, sizes, bytes_max=self.bytes_per_key, rng=self._rng)
        return _dictionary(fitting) if fitting else None

    def items(self) -> Iterator[tuple[Any, Any]]:
        """Every key with its dictionaries: as many as its records need to fit a message each."""
        for digest in self._store.digests(get_dht_time()):
            records = self._store.find(digest, get_dht_time())
            sizes = [len(record.raw) + ENTRY_BYTES for record in records]
            for run in batches(sizes, count_max=RECORDS_MAX):
                yield DHTID.from_bytes(digest), _dictionary([records[index] for index in run])


class DirectoryProtocol(DHTProtocol):  # type: ignore[misc]  # hivemind ships no types
    """hivemind's DHT protocol under our own name, accepting only verifiable data."""

    record_validator: RecordChecker
    searches: Mapping[Any, Sequence[Search]]
    """The searches in progress, by key."""

    @classmethod
    def _get_handle_name(cls, namespace: str | None, method_name: str) -> str:
        return f"/murmura/dht/1/{method_name}"

    async def update_routing_table(
        self, node_id: Any, peer_id: HivemindPeerID, responded: bool = True
    ) -> None:
        """Add a peer to the routing table or remove it, unless it claims a false ID."""
        if node_id is None or node_id == dht_id(peer_id):
            await super().update_routing_table(node_id, peer_id, responded=responded)

    async def rpc_ping(
        self, request: dht_pb2.PingRequest, context: P2PContext
    ) -> dht_pb2.PingResponse:
        """Return our ID and time. Never raises, as hivemind also calls it in unawaited tasks."""
        if not self._may_ask(context, REQUEST_COST):
            return dht_pb2.PingResponse(peer=self.node_info, dht_time=get_dht_time())
        return await super().rpc_ping(request, context)

    async def rpc_find(
        self, request: dht_pb2.FindRequest, context: P2PContext
    ) -> dht_pb2.FindResponse:
        """Return our records and nearer peers for the keys, charging the caller for the response."""
        held = sum(self.record_validator.store.count(key) for key in request.keys)
        if not self._may_ask(context, REQUEST_COST * (1 + len(request.keys) + held)):
            raise RuntimeError("too many requests")  # hivemind tells the asker
        # hivemind reads the storage at once, before any other request has its turn.
        self.storage.bytes_per_key = MESSAGE_BYTES_MAX // max(1, len(request.keys))
        return await super().rpc_find(request, context)

    def _may_ask(self, context: P2PContext, tokens: float) -> bool:
        peer = context.remote_id.to_bytes()
        return self.record_validator.allowance.spend(peer, tokens, get_dht_time())

    async def rpc_store(
        self, request: dht_pb2.StoreRequest, context: P2PContext
    ) -> dht_pb2.StoreResponse:
        """Store the records that pass all checks, and report the result for each."""
        if request.peer:
            greeting = dht_pb2.PingRequest(peer=request.peer)
            asyncio.create_task(self.rpc_ping(greeting, context))  # noqa: RUF006 - hivemind's own way to meet peers
        columns = (request.keys, request.subkeys, request.values, request.expiration_time)
        if len({len(column) for column in columns}) != 1:
            self.record_validator.refused_stores[Refusal.MALFORMED] += 1
            return dht_pb2.StoreResponse(store_ok=[False] * len(request.keys), peer=self.node_info)
        sender = context.remote_id.to_bytes()
        rows = itertools.islice(zip(*columns, strict=True), RECORDS_PER_STORE_MAX)
        stored = [self._store_untrusted(sender, *row) for row in rows]
        if rest := len(request.keys) - len(stored):
            # Earlier versions send all their keys at once, and come back with those that were not stored.
            self.record_validator.refused_stores[Refusal.TOO_OFTEN] += rest
        stored += [False] * rest
        return dht_pb2.StoreResponse(store_ok=stored, peer=self.node_info)

    async def call_store(
        self,
        peer: HivemindPeerID,
        keys: Sequence[Any],
        values: Sequence[Any],
        expiration_time: Sequence[float],
        subkeys: Sequence[Any] | None = None,
        in_cache: Any = None,
    ) -> list[bool]:
        """Ask a peer to store records, in as many requests as needed. Stops if it does not respond."""
        stored: list[bool] = []
        for run in batches([_size(value) for value in values], count_max=RECORDS_PER_STORE_MAX):
            part = slice(run.start, run.stop)
            answer = await super().call_store(
                peer,
                keys[part],
                values[part],
                expiration_time[part],
                subkeys=None if subkeys is None else subkeys[part],
                in_cache=in_cache,
            )
            if not answer:
                break
            stored += answer
        return stored + [False] * (len(keys) - len(stored))

    def _store_untrusted(
        self, sender: bytes, digest: bytes, tag: bytes, value: bytes, expires_s: float
    ) -> bool:
        """Store one record, or a dictionary of them that another node hands over to us."""
        checker = self.record_validator
        if not checker.allowance.spend(sender, len(value) / BYTES_PER_RECORD, get_dht_time()):
            checker.refused_stores[Refusal.TOO_OFTEN] += 1
            return False
        try:
            entries = _entries_untrusted(tag, value, expires_s)
        except RecordRefusedError as error:
            checker.refused_stores[error.refusal] += 1
            return False
        forged = 0
        stored = True
        for owner, raw, entry_expires_s in entries:
            if checker.allowance.spend(sender, 1.0, get_dht_time()):
                refusal = self._offer_untrusted(digest, owner, raw, entry_expires_s)
            else:
                refusal = Refusal.TOO_OFTEN
            if refusal is not None:
                checker.refused_stores[refusal] += 1
                stored = False
            forged += refusal is Refusal.FORGED
            if forged >= FORGED_PER_ANSWER_MAX:
                break
        return stored

    def _offer_untrusted(
        self, digest: bytes, owner: bytes, raw: bytes, expires_s: float
    ) -> Refusal | None:
        checker = self.record_validator
        try:
            statement = checker.open_untrusted(digest, owner, raw, expires_s)
        except RecordRefusedError as error:
            return error.refusal
        return checker.store.offer(digest, statement, raw, get_dht_time())

    def _validate_dictionary(self, key_bytes: bytes, dictionary: Any) -> bool:
        """Defer to `call_find`, which checks entries individually and only for awaited keys."""
        return True

    async def call_find(self, peer: HivemindPeerID, keys: Collection[Any]) -> Any:
        """Ask a peer for keys. Records go to the lookups that wait for them; neighbours with false ids are left out."""
        answer = await super().call_find(peer, keys)
        if answer is None:
            return None
        for key_id, (found, _) in answer.items():
            waiting = self.searches.get(key_id)
            if waiting and found is not None and isinstance(found.value, DictionaryDHTValue):
                records = self._read_untrusted(key_id.to_bytes(), found.value)
                for search in waiting:
                    search.take(records)
        return {
            key_id: (
                None,
                {node: other for node, other in nearest.items() if node == dht_id(other)},
            )
            for key_id, (_, nearest) in answer.items()
        }

    def _read_untrusted(self, digest: bytes, dictionary: Any) -> list[StoredRecord]:
        """Verify a peer's records. After the first few invalid ones, the rest are dropped."""
        checker = self.record_validator
        records: list[StoredRecord] = []
        forged = 0
        for owner, (raw, expires_s) in itertools.islice(dictionary.data.items(), RECORDS_MAX):
            try:
                if not isinstance(owner, bytes) or not isinstance(raw, bytes):
                    raise RecordRefusedError(
                        Refusal.MALFORMED, "a dictionary entry that is no record"
                    )
                statement = checker.open_untrusted(digest, owner, raw, expires_s)
            except RecordRefusedError as error:
                checker.refused_reads[error.refusal] += 1
                forged += error.refusal is Refusal.FORGED
                if forged >= FORGED_PER_ANSWER_MAX:
                    break
            else:
                records.append(StoredRecord(statement, raw))
        return records

    async def greet(self, peer: HivemindPeerID) -> Greeting:
        """Exchange routing table entries with a peer; learn its clock and whether it can reach us."""
        request = dht_pb2.PingRequest(peer=self.node_info, validate=True)
        asked_s = get_dht_time()
        try:
            reply = await self.get_stub(peer).rpc_ping(request, timeout=RPC_TIMEOUT_S)
        except Exception:
            log.debug("greeting failed", exc_info=True)
            return Greeting(peer=PeerID(peer.to_bytes()), answered=False)
        answered_s = get_dht_time()
        await self.update_routing_table(DHTID.from_bytes(reply.peer.node_id), peer, responded=True)
        return Greeting(
            peer=PeerID(peer.to_bytes()),
            answered=True,
            sees_us=reply.available,
            skew_s=reply.dht_time - (asked_s + answered_s) / 2,
        )


def dht_id(peer: HivemindPeerID) -> Any:
    """Return a peer's DHT ID: the hash of its PeerID, so that it cannot be chosen."""
    return DHTID.generate(source=peer.to_bytes())


def _size(value: Any) -> int:
    """About how many bytes a record, or a dictionary of them, takes in a message."""
    if not isinstance(value, DictionaryDHTValue):
        return len(value) + ENTRY_BYTES
    return sum(len(raw) + ENTRY_BYTES for raw, _ in value.data.values())


def _dictionary(records: Collection[StoredRecord]) -> Any:
    dictionary = DictionaryDHTValue()
    for record in records:
        dictionary.store(bytes(record.statement.owner), record.raw, record.statement.expires_s)
    return ValueWithExpiration(dictionary, dictionary.latest_expiration_time)


def _entries_untrusted(
    tag: bytes, value: bytes, expires_s: float
) -> list[tuple[bytes, bytes, float]]:
    """Return (sub-key, record, expiry) of everything in one stored value. Raises RecordRefusedError only."""
    malformed = RecordRefusedError(Refusal.MALFORMED, "not a record under a sub-key")
    try:
        if tag != DHTProtocol.IS_DICTIONARY:
            entries = [(unpack_untrusted(tag), value, expires_s)]
        else:
            dictionary = DHTProtocol.serializer.loads(value)
            if not isinstance(dictionary, DictionaryDHTValue):
                raise malformed
            entries = [(owner, raw, item_s) for owner, (raw, item_s) in dictionary.data.items()]
    except RecordRefusedError:
        raise
    except RemoteProtocolError as error:
        raise malformed from error
    except Exception as error:  # hivemind's decoder may raise anything
        raise malformed from error
    if len(entries) > RECORDS_MAX or not all(
        isinstance(owner, bytes) and isinstance(raw, bytes) for owner, raw, _ in entries
    ):
        raise malformed
    return entries

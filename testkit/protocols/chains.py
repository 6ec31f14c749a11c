"""A run with an owner, and chains of amendments to it."""

from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.identity import verify_signature as verify
from murmura.protocols.owner.amendments.amendment import Amendment, Phase
from murmura.protocols.owner.amendments.chain import Chain, Signed
from murmura.protocols.run import run_from_plain

OWNER, STRANGER = Identity(b"o" * 32), Identity(b"s" * 32)
PLAIN = {
    "name": "letters",
    "mode": "collective",
    "data": {"kind": "examples", "sha256": "0" * 64},
    "security": {"owner_key": str(OWNER.peer_id)},
}
RUN = run_from_plain(PLAIN)
EMPTY = Chain(RUN)


def phase(**changes):
    return Phase(**{"steps": 500, "lr": 0.001, "step": 100, "weights": "a" * 64} | changes)


def link(chain, key=OWNER, **changes):
    values = {"previous": chain.rank.digest, "owner": chain.owner, "author": key.peer_id}
    return Signed.of(Amendment(**values | changes), key)


def amended(chain, key=OWNER, **changes):
    return chain.extended(link(chain, key, **changes), verify)

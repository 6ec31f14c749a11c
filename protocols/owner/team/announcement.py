"""The signed statement that a team has moved to another run. It cannot express a node's settings."""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.network.invite import TEXT_MAX, InviteError, invite_from_text
from murmura.protocols.owner.amendments.amendment import Access, Peers
from murmura.protocols.owner.amendments.chain import BYTES_MAX, Signed
from murmura.protocols.run import RUN_BYTES_MAX, run_from_canonical_bytes_untrusted
from murmura.protocols.schema import Range, SchemaError, Size, encode, encode_for_peers
from murmura.protocols.wire.ports import Signer, VerifySignature
from murmura.protocols.wire.untrusted import decode_untrusted

EARLIER_MAX: Final = 100
QUEUED_MAX: Final = 32
_PERMIT: Final = b"murmura/team-permit/1\0"
_ANNOUNCEMENT: Final = b"murmura/team-announcement/1\0"
_Canonical = Annotated[bytes, Size(1, RUN_BYTES_MAX)]


def team_key(run_key: bytes | None) -> bytes:
    """Return the key that proves membership of a run to later members, without opening that run."""
    return hmac.digest(run_key, b"murmura/team-key/1", "sha256") if run_key else b""


@dataclass(frozen=True, slots=True)
class Permit:
    """The owner lets one node move the members of the runs in `after` to `run`."""

    run: RunID
    founder: PeerID
    after: Annotated[tuple[RunID, ...], Size(1, EARLIER_MAX + 1 + QUEUED_MAX)]
    signature: Annotated[bytes, Size(64, 64)]

    @classmethod
    def of(cls, run: RunID, founder: PeerID, after: Sequence[RunID], owner: Signer) -> Permit:
        return cls(run, founder, tuple(after), owner.sign(_statement(run, founder, after)))

    def is_from(self, owner: PeerID, verify: VerifySignature) -> bool:
        return verify(owner, _statement(self.run, self.founder, self.after), self.signature)


def _statement(run: RunID, founder: PeerID, after: Sequence[RunID]) -> bytes:
    return _PERMIT + bytes(msgpack.packb(encode([run, founder, list(after)])))


@dataclass(frozen=True, slots=True)
class EarlierRun:
    run: RunID
    canonical: _Canonical
    """Shows the owner key to a node that has only this run's invite."""
    team_key: Annotated[bytes, Size(0, 32)]


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class Announcement:
    """It is complete, so a member needs only the newest. A private team's is secret."""

    ADDED: ClassVar[tuple[str, ...]] = ("followers",)

    number: Annotated[int, Range(2, 1 << 30)]
    """The team's first run has number 1, and no announcement."""
    permit: Permit
    canonical: _Canonical
    invite: Annotated[str, Size(1, TEXT_MAX)]
    access: Access
    """The bans and the allowlist with which the previous run ended."""
    earlier: Annotated[tuple[EarlierRun, ...], Size(1, EARLIER_MAX)]
    followers: Peers | None = None
    """After a change of data: the only peers that an earlier invite leads to this run."""

    def __post_init__(self) -> None:
        try:
            invited = invite_from_text(self.invite).run
        except InviteError as error:
            raise SchemaError("invite", str(error)) from error
        if invited != self.run:
            raise SchemaError("invite", "is for another run")
        if not {each.run for each in self.earlier} <= set(self.permit.after) - {self.run}:
            raise SchemaError("earlier", "has a run that the permit does not cover")

    @property
    def run(self) -> RunID:
        return self.permit.run

    @property
    def runs(self) -> tuple[RunID, ...]:
        """The team's runs in order. The first one identifies the team."""
        return (*(each.run for each in self.earlier), self.run)

    def leads(self, peer: PeerID) -> bool:
        """Tell whether an earlier invite is enough for this peer."""
        return self.followers is None or peer in self.followers

    def signed(self, founder: Signer) -> Signed:
        body = bytes(msgpack.packb(encode_for_peers(self)))
        return Signed(body, founder.sign(_ANNOUNCEMENT + body))


def with_run(earlier: Sequence[EarlierRun], last: EarlierRun) -> tuple[EarlierRun, ...]:
    """Append a run. If they no longer fit in an announcement, keep the first and the newest."""
    runs = [*earlier, last]
    while len(runs) > EARLIER_MAX or sum(len(each.canonical) for each in runs) > BYTES_MAX // 2:
        del runs[1]
    return tuple(runs)


def content_of(signed: Signed) -> Announcement:
    """Decode an announcement without checking its signatures. Raises RemoteProtocolError."""
    return decode_untrusted(Announcement, unpack_untrusted(signed.body))


def verified_untrusted(
    signed: Signed, run: RunID, owner: PeerID | None, verify: VerifySignature
) -> Announcement:
    """Return an announcement of `run`, or of a later run of its team. Raises RemoteProtocolError.

    Args:
      owner: the present owner of `run`; None takes the one in its run file.
    """
    found = content_of(signed)
    files = {each.run: each.canonical for each in found.earlier} | {found.run: found.canonical}
    if run not in files:
        raise RemoteProtocolError("it belongs to another team")
    if owner is None:
        text = run_from_canonical_bytes_untrusted(files[run], run).security.owner_key
        owner = PeerID.from_text(text) if text else None
    if owner is None or not found.permit.is_from(owner, verify):
        raise RemoteProtocolError("it is not signed by the owner of this node's run")
    if not verify(found.permit.founder, _ANNOUNCEMENT + signed.body, signed.signature):
        raise RemoteProtocolError("it is not from the node that the owner has named")
    return found

"""A run's amendments as a verified hash chain, and the rule that picks between two chains."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Final

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.amendment import (
    CONTINUE,
    Access,
    Amendment,
    Digest,
    Phase,
    Recut,
)
from murmura.protocols.run import RunSpec
from murmura.protocols.run.spec import Origin, Revision
from murmura.protocols.schema import Natural, SchemaError, Size, decode, encode_for_peers
from murmura.protocols.status.services import AmendmentRow
from murmura.protocols.wire.ports import Signer, VerifySignature

LENGTH_MAX: Final = 1000
BYTES_MAX: Final = 1 << 20
_CONTEXT: Final = b"murmura/amendment/1\0"


@dataclass(frozen=True, slots=True)
class Signed:
    body: Annotated[bytes, Size(1, BYTES_MAX)]
    signature: Annotated[bytes, Size(64, 64)]

    @classmethod
    def of(cls, amendment: Amendment, key: Signer) -> Signed:
        body = bytes(msgpack.packb(encode_for_peers(amendment)))
        return cls(body, key.sign(_CONTEXT + body))


@dataclass(frozen=True, slots=True)
class Links:
    """A chain as it is sent and stored."""

    links: Annotated[tuple[Signed, ...], Size(0, LENGTH_MAX)]


@dataclass(frozen=True, slots=True, order=True)
class Rank:
    """Of two chains, the one with the higher rank wins.

    Phases are compared first, so that a node never returns to a phase that it has left.
    """

    phases: Natural
    phase_digest: Digest
    length: Natural
    digest: Digest


@dataclass(frozen=True, slots=True)
class Entry:
    number: int
    digest: bytes
    amendment: Amendment
    signed: Signed

    @property
    def restart_step(self) -> int | None:
        """The step from which all members start again; None if they continue."""
        phase = self.amendment.phase
        return phase.step if phase and self.amendment.restarts else None

    @property
    def summary(self) -> str:
        return self.amendment.summary.removeprefix(CONTINUE)

    def report(self) -> AmendmentRow:
        return {"number": self.number, "step": self.restart_step, "summary": self.summary}


class Chain:
    """Immutable.

    Args:
      original: the run as its file has it, with an owner key.
      inherited: from a team's previous run. It applies until the first amendment.
    """

    def __init__(
        self, original: RunSpec, entries: Sequence[Entry] = (), inherited: Access | None = None
    ) -> None:
        self.original = original
        self._inherited = inherited or Access()
        self.entries = tuple(entries)
        self.phases = tuple(entry for entry in entries if entry.amendment.phase is not None)
        self._restarts = tuple(entry for entry in self.phases if entry.amendment.restarts)
        run = bytes(original.run_id)
        self.rank = Rank(
            len(self.phases),
            self.phases[-1].digest if self.phases else run,
            len(entries),
            entries[-1].digest if entries else run,
        )

    @property
    def owner(self) -> PeerID:
        if self.entries:
            return self.entries[-1].amendment.owner
        return PeerID.from_text(self.original.security.owner_key)

    @property
    def access(self) -> Access:
        return self.entries[-1].amendment.access if self.entries else self._inherited

    @property
    def phase(self) -> Phase | None:
        return self.phases[-1].amendment.phase if self.phases else None

    @property
    def cut(self) -> Recut | None:
        return self.phase.cut if self.phase else None

    @property
    def origin(self) -> Origin:
        if not self._restarts:
            return self.original.origin
        last = self._restarts[-1]
        return Origin(last.number, last.digest, last.restart_step or 0)

    @property
    def run(self) -> RunSpec:
        """The run with all amendments applied."""
        if self.phase is None:
            return self.original
        number = self.phases[-1].number
        digest = self.rank.phase_digest
        hosts = self.cut.hosts if self.cut else ()
        steps = self.original.training.steps
        revision = Revision(number, digest, self.original.run_id, self.origin, hosts, steps)
        return replace(self.phase.applied_to(self.original), amendment=revision)

    @property
    def links(self) -> Links:
        return Links(tuple(entry.signed for entry in self.entries))

    def extended(self, link: Signed, verify: VerifySignature) -> Chain:
        """Raises RemoteProtocolError."""
        return self.verified_untrusted(Links((*self.links.links, link)), verify)

    def verified_untrusted(self, other: Links, verify: VerifySignature) -> Chain:
        """Return another chain of this run. Only its new links are checked. Raises RemoteProtocolError."""
        links = other.links
        if len(links) > LENGTH_MAX or sum(len(link.body) for link in links) > BYTES_MAX:
            raise RemoteProtocolError(f"a run has at most {LENGTH_MAX} amendments, of 1 MiB in all")
        known = self.entries[: len(links)]
        entries = list(itertools.takewhile(lambda e: e.signed == links[e.number - 1], known))
        common = Chain(self.original, entries)
        owner = common.owner
        digest = common.rank.digest
        for number, link in enumerate(links[len(entries) :], len(entries) + 1):
            if not verify(owner, _CONTEXT + link.body, link.signature):
                raise RemoteProtocolError(f"amendment {number} is not signed by the run's owner")
            try:
                amendment = decode(Amendment, unpack_untrusted(link.body))
                if amendment.phase is not None:
                    amendment.phase.applied_to(self.original)
            except SchemaError as error:
                raise RemoteProtocolError(f"amendment {number} is invalid: {error}") from error
            if amendment.previous != digest:
                raise RemoteProtocolError(f"amendment {number} belongs to another run or position")
            owner = amendment.owner
            digest = hashlib.sha256(link.body).digest()
            entries.append(Entry(number, digest, amendment, link))
        return Chain(self.original, entries, self._inherited)

    def only_reschedules(self, earlier: Chain) -> bool:
        """Tell whether the phases differ in nothing but the length and the learning rate."""
        new, old = self.run, earlier.run
        is_same_work = (new.data, new.model, self.cut) == (old.data, old.model, earlier.cut)
        return is_same_work and self.origin == earlier.origin

    def shared_until(self, earlier: Chain) -> int | None:
        """Return the last step of an earlier phase that leads to this one, or None if none does."""
        known = len(earlier._restarts)
        if self._restarts[:known] != earlier._restarts:
            return None
        steps = (entry.restart_step or 0 for entry in self._restarts[known:])
        return min(steps, default=self.run.training.steps)

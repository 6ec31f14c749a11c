"""Compare a copy of a corpus with the run's, without the shard list.

The list has file names, so a public run does not serve it without consent. A fingerprint only
confirms a shard whose name and content the reader knows already.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final

from murmura.protocols.run.files import NamedFile, list_of
from murmura.protocols.shown import counted, listed, shown

_BYTES: Final = 8
_NAMED_MAX: Final = 3


def fingerprints_name(sha256: str) -> str:
    """Return the name under which the fingerprints of the list with this hash are served."""
    return hashlib.sha256(f"fingerprints {sha256}".encode()).hexdigest()


def fingerprints(shards: Sequence[NamedFile], sha256: str) -> bytes:
    return b"".join(sorted(_fingerprint(shard, sha256) for shard in shards))


def difference(copy: Sequence[NamedFile], sha256: str, untrusted: bytes) -> str:
    """Describe how a copy differs from a member's fingerprints; empty if it does not."""
    known = {untrusted[at : at + _BYTES] for at in range(0, len(untrusted), _BYTES)}
    wrong = [shard.name for shard in copy if _fingerprint(shard, sha256) not in known]
    findings = []
    if wrong:
        names = listed([shown(name) for name in wrong], _NAMED_MAX)
        verb = "is" if len(wrong) == 1 else "are"
        findings.append(f"{names} {verb} damaged, renamed or not part of the corpus")
    if len(known) > len(copy):
        findings.append(f"the copy lacks {counted(len(known) - len(copy), 'shard')}")
    return ", and ".join(findings)


def _fingerprint(shard: NamedFile, sha256: str) -> bytes:
    return hashlib.sha256(sha256.encode() + list_of([shard])).digest()[:_BYTES]

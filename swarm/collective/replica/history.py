"""The identity of an outer state, and the tensors in which members fetch it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.averaging.messages import MEMBERS_MAX
from murmura.protocols.collective.messages import HISTORY_MAX
from murmura.protocols.collective.plan import PLAN_BYTES, Plan, from_bytes_untrusted, to_bytes
from murmura.protocols.collective.rounds import FIRST_HASH
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.verification.probation import NAME_BYTES
from murmura.swarm.runtime.hosting.module import STEP

PLAN: Final = "plan"
HASHES: Final = "lines"
MEMBERS: Final = "members"
_HASH_BYTES: Final = 16
_MEMBER_BYTES: Final = NAME_BYTES


@dataclass(frozen=True, slots=True)
class History:
    """The identity of a fragment's outer state: its version and its recent lineage hashes."""

    version: int = 0
    hashes: tuple[bytes, ...] = (FIRST_HASH,)
    members: tuple[bytes, ...] = ()
    """The `member_name` of each peer whose outer gradient was in the latest round."""
    plan: Plan | None = None

    def tensors(self, *, with_plan: bool) -> dict[str, Tensor]:
        return {
            HASHES: _packed(self.hashes, HISTORY_MAX, _HASH_BYTES),
            MEMBERS: _packed(self.members, MEMBERS_MAX, _MEMBER_BYTES),
            STEP: torch.tensor(self.version, dtype=torch.int64),
            **({PLAN: _plan_tensor(self.plan)} if with_plan else {}),
        }


def history_untrusted(version: int, tensors: Mapping[str, Tensor]) -> History:
    """Read the history of a fetched outer state. Raises RemoteProtocolError."""
    hashes = _unpacked(tensors[HASHES])
    if not hashes:
        raise RemoteProtocolError("a fetched outer state has no history")
    plan = _plan_untrusted(version, tensors[PLAN]) if PLAN in tensors else None
    return History(version, hashes, _unpacked(tensors[MEMBERS]), plan)


def _plan_tensor(plan: Plan | None) -> Tensor:
    """Return (PLAN_BYTES,) uint8: the encoded plan after its length. States have fixed shapes."""
    raw = to_bytes(plan) if plan else b""
    padded = (len(raw).to_bytes(2, "big") + raw).ljust(PLAN_BYTES, b"\0")
    return torch.frombuffer(bytearray(padded), dtype=torch.uint8)


def _plan_untrusted(version: int, tensor: Tensor) -> Plan | None:
    padded = bytes(tensor.tolist())
    raw = padded[2 : 2 + int.from_bytes(padded[:2], "big")]
    return from_bytes_untrusted(Plan, raw) if version else None


def split_names(joined: bytes) -> Iterator[bytes]:
    return (joined[at : at + _MEMBER_BYTES] for at in range(0, len(joined), _MEMBER_BYTES))


def _packed(names: Sequence[bytes], rows: int, width: int) -> Tensor:
    """Return (rows, width) uint8: a name in each row, and zeros in the rest."""
    packed = torch.zeros(rows, width, dtype=torch.uint8)
    for row, name in zip(packed, names, strict=False):
        row.copy_(torch.tensor(list(name), dtype=torch.uint8))
    return packed


def _unpacked(packed: Tensor) -> tuple[bytes, ...]:
    return tuple(name for row in packed if any(name := bytes(row.tolist())))

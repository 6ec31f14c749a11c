"""What a check concludes from rounding differences, false chunks and missing inputs."""

from __future__ import annotations

import hashlib
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor

from murmura.protocols.ids import PeerID
from murmura.protocols.verification.audit import KEPT_MAX
from murmura.protocols.verification.events import Check
from murmura.swarm.collective.verification.comparing import Comparing
from murmura.swarm.collective.verification.kept import Kept
from murmura.swarm.runtime.averaging.clipping import clipped_mean
from murmura.swarm.runtime.calls import Answer, Guard
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.tensors.wire import bytes_of, to_wire
from testkit import virtual_time
from tests.protocols.verification.group import Group
from tests.swarm.runtime.averaging.group import vectors_for

pytestmark = pytest.mark.trio

GROUP = Group(3)
ACCUSED, WITNESS, JUDGE = GROUP.members
SPANS = [slice(start, start + 100) for start in (0, 100, 200)]
TRUE = vectors_for(3, 300)
DRAWN = Check(bytes(32), 0)
OF_CHUNK_1 = Check(bytes(32), 0, 1, WITNESS, whole=True)


def outcome(
    check: Check,
    *,
    error: float = 0.0,
    false_sum: bool = False,
    withholds: bool = False,
    age: int = 0,
) -> tuple[str, int]:
    """Check a member that sums chunk 0, and whose input to that chunk has this relative error."""
    sent, mean = [vector.clone() for vector in TRUE], torch.empty(300)
    sent[0][0] += error * TRUE[0].norm()
    clipped_mean([vector[SPANS[0]] for vector in sent], [1 / 3] * 3, out=mean[SPANS[0]])
    kept = Kept(
        JUDGE,
        GROUP.members,
        list(zip(GROUP.members, SPANS, strict=True)),
        b"",
        GROUP.committed(2, 1),
        b"",
        b"",
        sent[2],
        [1.0] * 3,
        [1.0] * 3,
        mean=-mean if false_sum else mean,
        age=age,
    )
    for index, peer in enumerate(GROUP.members):
        table = b"".join(hashlib.sha256(bytes_of(sent[index][span])).digest() for span in SPANS)
        kept.commit(peer, GROUP.committed(index, 1), table)

    async def call(holder: PeerID, service: str, message: Any, *_: Any, **options: Any) -> Answer:
        member, chunk = message["body"]["member"], message["body"]["chunk"]
        if GROUP.members.index(holder) not in (member, chunk) or (withholds and holder == ACCUSED):
            return Answer()
        return Answer(None, (to_wire(sent[member][SPANS[chunk]]),))

    async def recompute(base: bytes, peer: PeerID, steps: int) -> Tensor:
        return TRUE[GROUP.members.index(peer)]

    async def main() -> tuple[str, int]:
        caller: Any = SimpleNamespace(call=call, guard=Guard())
        async with ComputeThread("codec", queue_max=16) as codec:
            return await Comparing(JUDGE, caller, codec, recompute).outcome(kept, check)

    return virtual_time.run(main)


@pytest.mark.parametrize("check", [DRAWN, OF_CHUNK_1, Check(bytes(32), 0, 0, WITNESS)])
@pytest.mark.parametrize(
    ("error", "expected"),
    [(0.0, "right"), (7e-5, "right"), (3.6e-4, "unclear"), (9e-4, "unclear"), (2e-3, "wrong")],
)
def test_validators_and_judges_leave_the_same_band_for_rounding(
    check: Check, error: float, expected: str
) -> None:
    assert outcome(check, error=error) == (expected, 0)


@pytest.mark.parametrize("check", [DRAWN, OF_CHUNK_1, Check(bytes(32), 0, 99, WITNESS, whole=True)])
def test_a_withheld_input_is_recomputed_to_check_a_sum(check: Check) -> None:
    assert outcome(check, withholds=True) == ("right", 0)
    assert outcome(check, withholds=True, false_sum=True) == ("wrong", 3)


def test_an_input_counts_as_withheld_only_while_members_must_keep_it() -> None:
    assert outcome(DRAWN, withholds=True, error=1e-6, age=KEPT_MAX - 1) == ("withheld", 0)
    assert outcome(DRAWN, withholds=True, error=1e-6, age=KEPT_MAX) == ("unclear", 0)


def test_an_accuser_must_supply_the_chunk() -> None:
    check = Check(bytes(32), 0, 0, WITNESS, whole=True)
    assert outcome(check, withholds=True, error=1.0) == ("unknown", 0)

"""Evidence convinces whoever knows nothing else, or it is refused, whatever its bytes are."""

from __future__ import annotations

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.node.machine.host.identity import verify_signature
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.verification.evidence import (
    EVIDENCE_BYTES_MAX,
    Evidence,
    Vote,
    encode_evidence,
    examine_untrusted,
)
from tests.protocols.verification.group import RUN
from tests.protocols.verification.judgements import JUDGEMENT


def refused(evidence: Evidence, *, run: RunID = RUN) -> str:
    with pytest.raises(RemoteProtocolError) as caught:
        examine_untrusted(encode_evidence(evidence), run, verify_signature)
    return caught.value.reason


def test_a_judgement_is_of_its_run_and_its_members() -> None:
    replace = dataclasses.replace
    assert "not signed" in refused(JUDGEMENT, run=RunID(bytes(32)))
    assert "not signed" in refused(replace(JUDGEMENT, members=JUDGEMENT.members[:4]))
    assert "no group" in refused(replace(JUDGEMENT, accused=9))
    assert "not signed" in refused(replace(JUDGEMENT, accused=2))
    forged = Vote(JUDGEMENT.votes[0].member, b"s" * 64)
    assert "verdict" in refused(replace(JUDGEMENT, votes=(forged, *JUDGEMENT.votes[1:])))


def test_a_judgement_binds_whoever_knows_more_than_half_of_the_judges_among_its_voters() -> None:
    def binds(votes: tuple[Vote, ...], *others: bytes) -> bool:
        raw = encode_evidence(dataclasses.replace(JUDGEMENT, votes=votes))
        proven = examine_untrusted(raw, RUN, verify_signature)
        return proven.binds({*JUDGEMENT.members, *map(PeerID, others)})

    votes = JUDGEMENT.votes
    assert len(votes) == 3
    assert binds(votes)
    assert not binds(votes, b"another judge")
    assert not binds(votes[:2])
    assert not binds(votes[:1] * 3)
    assert not examine_untrusted(encode_evidence(JUDGEMENT), RUN, verify_signature).binds(())


@given(st.binary(max_size=300))
def test_any_bytes_are_evidence_or_blamed_on_their_sender(raw: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        examine_untrusted(raw, RUN, verify_signature)


def test_evidence_of_the_largest_group_is_no_larger_than_allowed() -> None:
    members = tuple(JUDGEMENT.members[0] for _ in range(64))
    votes = tuple(Vote(index, b"s" * 64) for index in range(33))
    raw = encode_evidence(dataclasses.replace(JUDGEMENT, members=members, votes=votes))
    assert len(raw) <= EVIDENCE_BYTES_MAX
    with pytest.raises(RemoteProtocolError, match="bytes"):
        examine_untrusted(bytes(EVIDENCE_BYTES_MAX + 1), RUN, verify_signature)

"""Whose work is used: everybody's who has been there as long as most, and a newcomer's after a while."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from murmura.protocols.verification.probation import KNOWN_MAX, PACKED_BYTES, WorkCounts

PROBATION = 4
A, B, C = (bytes([letter]) * 8 for letter in b"abc")


def worked(*averages: tuple[bytes, ...]) -> WorkCounts:
    found = WorkCounts()
    for members in averages:
        found = found.after(members, probation=PROBATION)
    return found


def test_those_who_begin_together_count_from_the_start() -> None:
    assert worked().weights([A, B], [3.0, 2.0]) == [3.0, 2.0]
    assert worked((A, B)).weights([A, B], [3.0, 2.0]) == [3.0, 2.0]
    assert worked((A, B), (A,), (A, B)).is_used(B), "one average missed is no reason"


def test_a_newcomer_counts_after_as_many_averages_as_the_run_says() -> None:
    found = worked(*[(A, B)] * 100)
    for _ in range(PROBATION):
        assert found.weights([A, B, C], [1.0, 1.0, 1.0]) == [1.0, 1.0, 0.0]
        found = found.after((A, B, C), probation=PROBATION)
    assert found.weights([A, B, C], [1.0, 1.0, 1.0]) == [1.0, 1.0, 1.0]


def test_a_run_is_young_until_somebody_is_known_for_its_work() -> None:
    found = [worked(*[(A, B)] * count).is_young(PROBATION) for count in range(6)]
    assert found == [True, True, True, True, False, False]
    assert not worked().is_young(0)


def test_newcomers_among_themselves_all_count() -> None:
    found = worked(*[(A,)] * 100)
    assert found.weights([B, C], [1.0, 2.0]) == [1.0, 2.0]


def test_without_probation_everybody_counts() -> None:
    found = WorkCounts().after((A,), probation=0).after((A,), probation=0)
    assert found.is_used(B)


@given(st.lists(st.sets(st.binary(min_size=8, max_size=8), max_size=40), max_size=12))
def test_what_is_packed_comes_back_in_the_same_order(averages: list[set[bytes]]) -> None:
    found = worked(*map(tuple, averages))
    assert len(found.averages) <= KNOWN_MAX
    packed = found.to_bytes()
    assert len(packed) == PACKED_BYTES
    assert list(WorkCounts.from_bytes(packed).averages.items()) == list(found.averages.items())


@given(st.binary(max_size=PACKED_BYTES + 9))
def test_any_bytes_mean_something(packed: bytes) -> None:
    found = WorkCounts.from_bytes(packed)
    assert len(found.averages) <= KNOWN_MAX + 1
    found.after((A,), probation=PROBATION).weights([A, B], [1.0, 1.0])


def test_only_a_peer_whose_work_has_counted_is_a_judge() -> None:
    assert not worked().is_judge(A)
    assert [worked((A, B)).is_judge(peer) for peer in (A, C)] == [True, False]
    assert not worked(*[(A, B)] * 10, (A, B, C)).is_judge(C)

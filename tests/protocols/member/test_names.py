"""Names of machines: what a person may choose, and what anybody may send."""

from __future__ import annotations

import msgpack
import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from murmura.protocols.member.names import NAME_MAX, name_bytes, name_problem, name_untrusted


@pytest.mark.parametrize("name", ["attic", "Omas Laptop", "\u5c4b\u6839\u88cf", "x" * NAME_MAX])
def test_a_name_comes_back_as_it_was_chosen(name: str) -> None:
    assert name_problem(name) is None
    assert name_untrusted(name_bytes(name)) == name


@pytest.mark.parametrize("name", [" attic", "a\nb", "\x1b[2J", "x" * 33, "\u202eattic"])
def test_what_could_mislead_is_no_name(name: str) -> None:
    assert name_problem(name) is not None
    assert name_untrusted(name_bytes(name)) == ""


@seed(1)
@given(
    st.binary(max_size=64)
    | st.recursive(st.none() | st.integers(0, 9) | st.text(), st.lists).map(msgpack.packb)
)
def test_any_bytes_are_a_name_that_can_be_shown_or_none(data: bytes) -> None:
    name = name_untrusted(data)
    assert len(name) <= NAME_MAX
    assert name.isprintable()

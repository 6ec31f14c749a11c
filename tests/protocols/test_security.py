"""Which runs can be verified, and that the table changes no run without it."""

from __future__ import annotations

import dataclasses
from typing import Any

import msgpack
import pytest

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import DigitsSpec, MlpSpec, RunSpec, SecuritySpec, run_from_plain
from murmura.protocols.schema import SchemaError

SPEC = CollectiveSpec(local_steps=5, aggregate="clip")
VERIFIED: dict[str, Any] = {
    "name": "v",
    "mode": "collective",
    "data": DigitsSpec(kind="digits"),
    "model": MlpSpec(kind="mlp"),
    "security": SecuritySpec(verify=True),
}


def test_a_verified_run_is_another_one_and_the_table_is_hashed_only_then() -> None:
    verified = RunSpec(**VERIFIED, table=SPEC)
    plain = dataclasses.replace(verified, security=SecuritySpec())
    assert plain.run_id != verified.run_id
    assert "security" not in msgpack.unpackb(plain.canonical_bytes())
    assert run_from_plain(msgpack.unpackb(verified.canonical_bytes())) == verified


@pytest.mark.parametrize(
    ("change", "path"),
    [
        ({"fragments": 2}, "collective.fragments"),
        ({"overlap_steps": 1}, "collective.overlap_steps"),
        ({"codec": "int8"}, "collective.codec"),
        ({"aggregate": "mean"}, "collective.aggregate"),
        ({"local_steps": 30}, "collective.local_steps"),
    ],
)
def test_what_members_cannot_recompute_is_refused_by_name(
    change: dict[str, Any], path: str
) -> None:
    with pytest.raises(SchemaError) as caught:
        RunSpec(**VERIFIED, table=dataclasses.replace(SPEC, **change))
    assert caught.value.path == path


def test_other_modes_cannot_be_verified() -> None:
    with pytest.raises(SchemaError, match="gossip cannot be verified"):
        run_from_plain(
            {
                "name": "g",
                "mode": "gossip",
                "data": {"kind": "digits"},
                "model": {"kind": "mlp"},
                "security": {"verify": True},
            }
        )

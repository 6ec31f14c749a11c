"""A key can be added to any table of a run without changing existing run IDs."""

import copy
import dataclasses

import pytest

from murmura.protocols.run import RunSpec, StartSpec, run_from_plain
from testkit.fakes.signer import SeededSigner

HASH = "0" * 64
TUNED = {
    "data": {"kind": "examples", "sha256": HASH, "chat": {"tools": {}}},
    "model": {
        "kind": "huggingface",
        "sha256": HASH,
        "parameters": 40000,
        "layers": 4,
        "width": 32,
        "vocabulary": 300,
        "tied": False,
        "lora": {"rank": 2, "alpha": 4.0, "targets": ["q_proj"]},
    },
}
TEXT = {"data": {"pattern": "text", "sha256": HASH}}


def with_new_key(table, value):
    """Yield one copy for this table and each nested one, in which that table has a new key."""
    fields = {item.name: getattr(table, item.name) for item in dataclasses.fields(table)}
    yield dataclasses.make_dataclass(
        "Extended",
        [("new_key", int, 0)],
        bases=(type(table),),
        namespace={
            "ADDED": (*getattr(table, "ADDED", ()), "new_key"),
            "__post_init__": lambda self: None,
        },
        frozen=True,
        kw_only=True,
    )(**fields, new_key=value)
    for name, nested in fields.items():
        for extended in with_new_key(nested, value) if dataclasses.is_dataclass(nested) else ():
            changed = copy.copy(table)
            object.__setattr__(changed, name, extended)
            yield changed


@pytest.mark.parametrize(
    ("mode", "tables"),
    [("pipeline", TUNED), ("collective", TUNED), ("gossip", TEXT), ("moe", TEXT)],
)
def test_an_added_key_is_hashed_only_when_it_is_set(mode, tables):
    run = run_from_plain({"name": "run", "mode": mode, **tables})
    # At their defaults, these two tables are omitted entirely.
    object.__setattr__(
        run, "security", dataclasses.replace(run.security, owner=str(SeededSigner(1).peer_id))
    )
    object.__setattr__(run, "start", StartSpec(run=str(run.run_id), step=1, sha256=HASH))
    assert set(map(RunSpec.canonical_bytes, with_new_key(run, 0))) == {run.canonical_bytes()}
    assert all(b"new_key" in changed.canonical_bytes() for changed in with_new_key(run, 1))

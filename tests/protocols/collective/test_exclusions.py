"""Validation refuses exactly the pairs of features that the table lists."""

import itertools

import pytest

from murmura.protocols.collective.exclusions import EXCLUSIONS, FEATURES
from murmura.protocols.run import run_from_plain
from murmura.protocols.schema import SchemaError

HASH = "0" * 64
SETTINGS = {
    "recipe": {"collective": {"recipe": "pretraining"}},
    "verified": {"security": {"verify": True}},
    "one_byte": {"collective": {"method": "one_byte"}},
    "method": {"collective": {"method": "lion"}},
    "fragments": {"collective": {"fragments": 2}},
    "overlap": {"collective": {"overlap_steps_max": 1}},
    "codec": {"collective": {"codec": "int8"}},
    "mean": {"collective": {"aggregate": "mean"}},
    "lean": {
        "optimizer": {"kind": "muon", "experts": True, "expert_bits": 16},
        "model": {"kind": "huggingface", "sha256": HASH, "parameters": 1000}
        | {"layers": 1, "width": 8, "vocabulary": 8}
        | {"mixture": {"experts": 2, "active": 2, "parameters": 100}},
    },
    "own": {"data": {"kind": "own"}},
    "script": {
        "data": {"kind": "script"},
        "model": {"kind": "script", "sha256": HASH, "parameters": 1},
    },
    "unordered": {"data": {"kind": "text", "pattern": "x", "sha256": HASH}},
}
VALUES_OF_ONE_KEY = [{"one_byte", "method"}, {"own", "script", "unordered"}]
REFUSED_BY_54DDFB1 = {
    "recipe": {"verified", "one_byte", "fragments", "overlap", "own", "unordered"},
    "verified": {"one_byte", "method", "fragments", "overlap", "codec", "mean", "own", "script"},
    "one_byte": {"fragments", "overlap", "script"},
}
REFUSED_WITH_LEAN = {"verified", "one_byte", "method", "fragments", "own", "script"}


def run_with(*features):
    table = {"aggregate": "clip"} | ({} if "recipe" in features else {"local_steps": 4})
    plain = {"name": "a", "mode": "collective", "data": {"kind": "examples", "sha256": HASH}}
    for feature in features:
        plain |= SETTINGS[feature]
        table |= SETTINGS[feature].get("collective", {})
    return run_from_plain(plain | {"collective": table})


@pytest.mark.parametrize("pair", list(itertools.combinations(FEATURES, 2)), ids="+".join)
def test_a_pair_is_refused_with_its_reason_or_accepted(pair):
    one, other = pair
    reason = EXCLUSIONS.get((one, other)) or EXCLUSIONS.get((other, one))
    is_refused_now = "lean" in pair and not REFUSED_WITH_LEAN.isdisjoint(pair)
    assert bool(reason) == (is_refused_now or other in REFUSED_BY_54DDFB1.get(one, ()))
    if reason:
        with pytest.raises(SchemaError) as caught:
            run_with(one, other)
        assert caught.value.problem.endswith(reason)
        table, key = caught.value.path.split(".")
        assert any(key in SETTINGS[feature].get(table, ()) for feature in pair)
    elif not any({one, other} <= values for values in VALUES_OF_ONE_KEY):
        run_with(one, other)

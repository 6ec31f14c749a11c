"""A run file is accepted exactly if its mode declares the features that it uses."""

import re
from dataclasses import dataclass

import pytest

from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.run import run_from_plain
from murmura.protocols.run.tables import TABLES
from murmura.protocols.run.traits import Feature, ModeTraits, traits_of
from murmura.protocols.schema import SchemaError

SHA256 = "0" * 64
PRETRAINED = {
    "kind": "huggingface",
    "sha256": SHA256,
    "parameters": 1000,
    "layers": 3,
    "width": 8,
    "vocabulary": 300,
    "tied": False,
}
ADAPTED = PRETRAINED | {"lora": {"rank": 2, "alpha": 4.0, "targets": ["q_proj"]}}
MIXTURE = PRETRAINED | {"mixture": {"experts": 2, "active": 2, "parameters": 144}}
EXPERTS = {"grid": [2], "hidden": 1}
SHARED = {"kind": "examples", "pattern": "rows", "sha256": SHA256}
SHARDS = {"kind": "shards", "sha256": SHA256, "tokens_per_mb": {"text": 1}, "training_tokens": 1000}
USES = {
    Feature.HUGGING_FACE: {"model": ADAPTED},
    Feature.FULL_TRAINING: {"model": {}},
    Feature.OTHER_OPTIMIZERS: {"optimizer": {"kind": "sgd"}},
    Feature.SHARED_DATA: {"data": SHARED},
    Feature.OWN_DATA: {"data": {"kind": "own"}},
    Feature.IMAGES: {"data": {"kind": "digits"}, "model": {"kind": "mlp"}},
    Feature.SHARDS: {"data": SHARDS, "model": ADAPTED},
    Feature.START: {"start": {"run": SHA256, "step": 1, "sha256": SHA256}},
    Feature.VERIFICATION: {"security": {"verify": True}},
}
ALSO_NEEDS = {
    ("collective", Feature.SHARDS): {"recipe": "pretraining"},
    ("gossip", Feature.SHARDS): {"recipe": "pretraining", "one_model": True},
    ("collective", Feature.VERIFICATION): {"aggregate": "clip", "local_steps": 4},
    ("moe", Feature.HUGGING_FACE): EXPERTS,
    ("moe", Feature.SHARDS): EXPERTS | {"recipe": "pretraining"},
}


def run_using(mode, feature):
    has = traits_of(mode).has
    simplest = {
        "name": "traits",
        "mode": mode,
        "data": SHARED if has(Feature.SHARED_DATA) else {"kind": "own"},
        "model": {} if has(Feature.FULL_TRAINING) else ADAPTED,
        mode: ALSO_NEEDS.get((mode, feature), {}),
    }
    plain = simplest | USES[feature]
    return plain | {"model": MIXTURE} if "grid" in plain[mode] else plain


@pytest.mark.parametrize("feature", USES, ids=lambda feature: feature.name)
@pytest.mark.parametrize("mode", TABLES)
def test_a_feature_is_accepted_or_refused_with_the_declared_reason(mode, feature):
    plain = run_using(mode, feature)
    if reason := traits_of(mode).lacks.get(feature):
        with pytest.raises(SchemaError, match=re.escape(f"cannot {feature.value}: {reason}")):
            run_from_plain(plain)
    else:
        assert run_from_plain(plain).traits.has(feature)


@pytest.mark.parametrize("mode", TABLES)
def test_16_bit_experts_are_accepted_only_by_a_mode_that_declares_them(mode):
    optimizer = {"kind": "muon", "experts": True, "expert_bits": 16}
    plain = run_using(mode, Feature.HUGGING_FACE) | {"optimizer": optimizer}
    if traits_of(mode).takes_lean_experts:
        assert run_from_plain(plain | {"model": MIXTURE}).has_lean_experts
    else:
        with pytest.raises(
            SchemaError, match=r"cannot (have 16-bit experts|use an optimizer other)"
        ):
            run_from_plain(plain)


def test_a_refusal_names_only_the_modes_that_have_all_features_of_the_run():
    with pytest.raises(SchemaError, match=r"; mode gossip or collective can$"):
        run_from_plain(run_using("pipeline", Feature.OWN_DATA))


def test_a_collective_run_has_shards_only_with_a_recipe():
    with pytest.raises(SchemaError, match=r"only with collective\.recipe"):
        run_from_plain(run_using("collective", Feature.SHARDS) | {"collective": {}})


def test_a_table_without_traits_lacks_what_needs_its_cooperation(monkeypatch):
    @dataclass(frozen=True)
    class BareSpec:
        pass

    monkeypatch.setitem(TABLES._shapes, "bare", BareSpec)
    for feature in (Feature.START, Feature.OWN_DATA):
        with pytest.raises(SchemaError, match="does not declare it"):
            run_from_plain(run_using("bare", feature))


def test_a_table_can_lack_a_feature_of_its_base_class(monkeypatch):
    class SendingSpec(GossipSpec):
        TRAITS = ModeTraits(lacks={Feature.OWN_DATA: "it sends rows"})

    monkeypatch.setitem(TABLES._shapes, "sending", SendingSpec)
    assert traits_of("sending").lacks == {Feature.OWN_DATA: "it sends rows"}

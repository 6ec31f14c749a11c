"""Cached decoding on the simulated accelerator, with kept parameters on it or on the host."""

from murmura.protocols.run import ByteTransformerSpec
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.results.staged_inference import decoder
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.staged_inference.decoding import TOKENS, check
from tests.devices.card import NAME


def test_the_byte_transformer_with_the_copy_on_the_host(card, monkeypatch):
    monkeypatch.setattr(decoder, "free_bytes", lambda device: 0)
    model = ByteTransformerSpec(layers=3, width=32, context=24)
    check(model, build_stage(model, 1, 0, 0)(TOKENS), device=NAME)
    card.assert_products()


def test_a_hugging_face_model(card, tmp_path):
    model, _ = describe(write_family("smollm2", tmp_path), tied=False)
    check(model, build_stage(model, 1, 0, 0)(TOKENS), device=NAME)
    card.assert_products()

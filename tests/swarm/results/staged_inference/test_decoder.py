"""Stages with KV caches give the logits of the whole model without one."""

import dataclasses

import pytest

from murmura.protocols.run import ByteTransformerSpec
from murmura.protocols.run.model import LinkSpec, LoraSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface import cutting
from murmura.swarm.inputs.huggingface.decoding import DecoderCache
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.inputs.kinds.models.registry import build_stage
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import transformers
from testkit.swarm.staged_inference.decoding import TOKENS, check
from tests.swarm.inputs.huggingface.architectures import ARCHITECTURES, folder_of


@pytest.mark.parametrize("link", [None, LinkSpec(width=24, stages=3)])
def test_the_byte_transformer(link):
    model = ByteTransformerSpec(layers=6, width=32, context=24, link=link)
    check(model, build_stage(model, 1, 0, 0)(TOKENS), width=link and link.width)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("family", "stages"),
    [
        ("llama3", 1),
        ("qwen3", 3),
        ("mistral", 3),
        ("mixtral", 2),
        ("gemma2", 5),
        ("gemma3", 3),
        ("gpt2", 3),
    ],
)
def test_hugging_face_models_also_beyond_a_sliding_window(tmp_path, family, stages):
    folder = write_family(family, tmp_path, num_hidden_layers=7, vocab_size=1100)
    whole = transformers.AutoModelForCausalLM.from_pretrained(folder)
    check(describe(folder, tied=False)[0], whole(TOKENS.long()).logits, stages=stages)


@pytest.mark.parametrize("bits", [4, 16])
def test_adapters_on_a_compact_base(tmp_path, bits):
    model, _ = describe(write_family("smollm2", tmp_path, hidden_size=64), tied=False)
    lora = LoraSpec(rank=2, alpha=4.0, targets=("q_proj", "v_proj"))
    model = dataclasses.replace(model, lora=lora, base_bits=bits)
    assert check(model, build_stage(model, 1, 0, 0)(TOKENS)) == {2}, "sessions are batched"


@pytest.mark.parametrize("kind", ARCHITECTURES)
def test_every_architecture_that_is_cut_can_use_a_cache(tmp_path, kind):
    cutting.check_cached(folder_of(tmp_path / kind, kind))


def test_a_cache_that_ignores_global_layer_indices_is_detected(tmp_path, monkeypatch):
    class Plain(DecoderCache):
        def __init__(self, stage):
            super().__init__(stage)
            self._options["cache"] = transformers.DynamicCache()

    monkeypatch.setattr(cutting, "DecoderCache", Plain)
    with pytest.raises(DataError, match="logits differ"):
        cutting.check_cached(folder_of(tmp_path / "model", "llama"))

"""Stages with KV caches give the logits of the whole model without one."""

import dataclasses

import pytest
import torch

from murmura.protocols.run import AdamWSpec, ByteTransformerSpec
from murmura.protocols.run.model import LinkSpec, LoraSpec
from murmura.protocols.staged_inference.calls import TOP_LOGITS, Shapes
from murmura.swarm.data.errors import DataError
from murmura.swarm.hosting.module import HostedModule
from murmura.swarm.huggingface import cutting
from murmura.swarm.huggingface.decoding import DecoderCache
from murmura.swarm.huggingface.opening import describe
from murmura.swarm.kinds.models.registry import build_stage
from murmura.swarm.staged_inference.client import Prediction
from murmura.swarm.staged_inference.decoder import Decoder
from murmura.swarm.tensors.wire import to_wire
from tests.swarm.huggingface.families import write_family
from tests.swarm.huggingface.folders import transformers
from tests.swarm.huggingface.test_cutting import ARCHITECTURES, folder_of

TOKENS = torch.randint(256, (1, 24), generator=torch.Generator().manual_seed(0), dtype=torch.int32)
SPANS = (0, 5), (5, 6), (6, 18), (18, 19), (19, 24)


def check(model, whole, *, stages=3, width=None, device="cpu"):
    """The stages move to other parameters after the first call, and must keep using step 0."""
    vocabulary = model.vocabulary
    shapes = Shapes(
        stages=stages, vocabulary=vocabulary, width=width or model.width, dtype="float32"
    )
    hosted = [
        HostedModule(
            build_stage(model, stages, s, 0), AdamWSpec(), device=device, apart=device != "cpu"
        )
        for s in range(stages)
    ]
    decoders = [Decoder(model, shapes, stage, None) for stage in range(stages)]
    caches = [None] * stages
    for start, stop in SPANS:
        sent = [to_wire(TOKENS[:, start:stop])]
        for stage, (module, decoder) in enumerate(zip(hosted, decoders, strict=True)):
            caches[stage], sent = decoder.feed(module, caches[stage], 0, *sent)
            assert tuple(each.spec for each in sent) == shapes.outputs(stage, stop - start)
            if start == 0:
                assert caches[stage].nbytes == stop * decoder.measure(module).token_bytes > 0
                decoder.keep(module)
                module.move(torch.linspace(-1, 1, len(module.flat)))
        found = Prediction(*(bytes(each.data) for each in sent), 0).dense(vocabulary)
        wanted = whole[0, stop - 1].detach().topk(min(TOP_LOGITS, vocabulary))
        torch.testing.assert_close(found[wanted.indices], wanted.values, atol=1e-4, rtol=0)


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
    check(model, build_stage(model, 1, 0, 0)(TOKENS))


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

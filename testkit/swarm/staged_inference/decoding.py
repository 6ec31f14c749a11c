"""Compares cached decoding with a whole forward pass."""

import torch

from murmura.protocols.run import AdamWSpec
from murmura.protocols.staged_inference.calls import TOP_LOGITS, FeedCall, Shapes, Weights
from murmura.swarm.hosting.module import HostedModule
from murmura.swarm.kinds.models.registry import build_stage
from murmura.swarm.staged_inference.client import Prediction
from murmura.swarm.staged_inference.decoder import Decoder
from murmura.swarm.tensors.wire import to_wire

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
            call = FeedCall(
                session=0, stage=stage, weights=Weights(0, 0), position=start, count=stop - start
            )
            caches[stage], sent = decoder.feed(module, caches[stage], call, sent)
            assert tuple(each.spec for each in sent) == shapes.outputs(stage, stop - start)
            if start == 0:
                assert caches[stage].nbytes == stop * decoder.measure(module).token_bytes > 0
                decoder.keep(module)
                module.move(torch.linspace(-1, 1, len(module.flat)))
        found = Prediction(*(bytes(each.data) for each in sent), 0).dense(vocabulary)
        wanted = whole[0, stop - 1].detach().topk(min(TOP_LOGITS, vocabulary))
        torch.testing.assert_close(found[wanted.indices], wanted.values, atol=1e-4, rtol=0)

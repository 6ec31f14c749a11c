"""Compares cached decoding with a whole forward pass."""

from functools import partial

import torch

from murmura.protocols.run import AdamWSpec
from murmura.protocols.staged_inference.calls import TOP_LOGITS, FeedCall, Shapes, Weights
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.results.staged_inference.client import Prediction
from murmura.swarm.results.staged_inference.decoder import Decoder, NextToken
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.tensors.wire import to_wire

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
        _compare(sent, whole[0, stop - 1])
    return _check_together(hosted, decoders, whole)


def _check_together(hosted, decoders, whole):
    """Extend two sessions of different lengths twice. Return the first stage's batch sizes."""
    starts, sizes = (3, 20), set()
    sent = [
        [[to_wire(TOKENS[:, a:b])] for a, b in ((0, n), (n, n + 1), (n + 1, n + 2))] for n in starts
    ]
    for stage, (module, decoder) in enumerate(zip(hosted, decoders, strict=True)):
        call = partial(FeedCall, session=0, stage=stage, weights=Weights(0, 0))
        caches = [None, None]
        for row, start in enumerate(starts):
            caches[row], sent[row][0] = decoder.feed(
                module, None, call(position=0, count=start), sent[row][0]
            )
        for layer in module.module.modules():
            if isinstance(layer, torch.nn.Embedding):
                layer.register_forward_pre_hook(lambda _, inputs: sizes.add(len(inputs[0])))
        for turn in 1, 2:
            tokens = [
                NextToken(caches[row], call(position=start + turn - 1, count=1), sent[row][turn])
                for row, start in enumerate(starts)
            ]
            for row, fed in enumerate(decoder.feed_together(module, tokens, bytes_max=1 << 30)):
                caches[row], sent[row][turn] = fed
    for start, outputs in zip(starts, sent, strict=True):
        _compare(outputs[-1], whole[0, start + 1])
    return sizes


def _compare(sent, logits):
    found = Prediction(*(bytes(each.data) for each in sent), 0).dense(len(logits))
    wanted = logits.detach().topk(min(TOP_LOGITS, len(logits)))
    torch.testing.assert_close(found[wanted.indices], wanted.values, atol=1e-4, rtol=0)

"""Times a round's work on this machine, without peers or defences. Imports torch."""

from __future__ import annotations

import statistics
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

from torch import Tensor

from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.runtime.averaging.all_reduce import CHUNK_ELEMENTS
from murmura.swarm.runtime.averaging.codecs import CODECS, Codec, codec_of_means, decode_untrusted
from murmura.swarm.runtime.averaging.encoded import EncodedVector
from murmura.swarm.runtime.averaging.parts import chunk_spans
from murmura.swarm.training.learner.learner import Learner

_ROUNDS: Final = 3
"""The median leaves out the first, which touches new memory."""
_RATES: Final = OuterRates(1.0, 0.3)
"""Those of two peers in pretraining."""


def round_seconds(run: RunSpec, learner: Learner) -> dict[str, float]:
    """Return the wall time of each phase of a DiLoCo round. Raises NonFiniteError.

    `outer_gradient` and `outer_step` block training, and include copies from and to a GPU. `codec`
    encodes and decodes the whole outer gradient, and encodes the whole mean.
    """
    spec = run.settings(CollectiveSpec)
    replica = Replica(learner, spec)
    times: dict[str, list[float]] = defaultdict(list)

    @contextmanager
    def timed(phase: str) -> Iterator[None]:
        learner.hosted.flat[0].item()  # waits for the device
        began_s = time.perf_counter()
        yield
        learner.hosted.flat[0].item()
        times[phase].append(time.perf_counter() - began_s)

    for version in range(1, _ROUNDS + 1):
        learner.train_batch()
        with timed("outer_gradient"):
            proposal = replica.propose(0)
        with timed("codec"):
            mean = _mean_of(proposal, CODECS[spec.codec])
        history = replace(replica.histories[0], version=version)
        with timed("outer_step"):
            replica.apply(0, mean, history, overlapped=True, last=False, rates=_RATES)
        del proposal, mean
    return {phase: statistics.median(seconds) for phase, seconds in times.items()}


def _mean_of(proposal: Tensor, codec: Codec) -> EncodedVector:
    spans = chunk_spans(slice(0, len(proposal)), CHUNK_ELEMENTS)
    of_means = codec_of_means(codec)
    received = (decode_untrusted(codec, codec.encode(proposal[s]), s.stop - s.start) for s in spans)
    return EncodedVector(of_means, spans, [of_means.encode(values) for values in received])

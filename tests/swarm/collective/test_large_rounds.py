"""The shortcuts of a large model's round give the bits of a small one's, and keep its checks."""

import math
import random

import pytest
import torch

from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.scores import SAME_DATA
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.defences.scoring import Scorer
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.runtime.averaging.codecs import CODECS
from murmura.swarm.runtime.averaging.encoded import EncodedVector
from murmura.swarm.runtime.averaging.parts import chunk_spans
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from testkit.swarm.collective.replicas import born
from tests.swarm.resident import Allocations, treat_as_large


def encoded(values, codec="int8"):
    spans = chunk_spans(slice(0, len(values)), 100)
    return EncodedVector(CODECS[codec], spans, [CODECS[codec].encode(values[s]) for s in spans])


def roomy(spec):
    return Replica(born().learner, spec, spare_bytes=1 << 30)


def overlapped_round(replica, version, **options):
    for fragment in range(len(replica.fragments)):
        replica.train(2 * version)
        mean = encoded(replica.propose(fragment))
        replica.train(2 * version + 1)
        history = History(version, (bytes([version]) * 16,))
        replica.apply(fragment, mean, history, overlapped=True, last=False, **options)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.parametrize(
    "spec", [CollectiveSpec(recipe="pretraining"), CollectiveSpec(fragments=2)]
)
def test_steps_in_place_and_in_kept_memory_give_the_same_bits(monkeypatch, spec, momentum):
    def trained():
        replica = roomy(spec)
        for version in (1, 2, 3):
            overlapped_round(replica, version, rates=OuterRates(0.7, momentum))
        return replica.keeps_buffers, [replica.learner.flat, *replica.outer.vectors().values()]

    kept_before, expected = trained()
    treat_as_large(monkeypatch, block_elements=16)
    kept, found = trained()
    assert (kept_before, kept) == (False, True)
    assert all(map(torch.equal, found, expected))


def test_a_later_round_allocates_nothing_of_the_size_of_the_model(monkeypatch):
    treat_as_large(monkeypatch, block_elements=16)
    replica = roomy(CollectiveSpec(recipe="pretraining"))
    scorer = Scorer(replica.outer, replica.learner, SAME_DATA, random.Random(0))
    mean = encoded(replica.outer.parameters * 1e-3)
    for version in (1, 2):
        with Allocations(above=len(replica.outer.parameters) - 1) as allocations:
            replica.propose(0)
            scorer.prepare(mean)
            replica.apply(0, mean, History(version), overlapped=True, last=False)
        assert bool(allocations.sizes) == (version == 1)


@pytest.mark.parametrize("form", [torch.clone, encoded, lambda mean: encoded(mean, "float32")])
@pytest.mark.parametrize(("parameter", "update"), [(3e38, -1e38), (0.0, 3e38), (math.nan, 0.0)])
def test_an_overflow_in_the_last_block_changes_nothing(monkeypatch, form, parameter, update):
    treat_as_large(monkeypatch, block_elements=16)
    outer = roomy(CollectiveSpec()).outer
    mean = torch.ones_like(outer.parameters)
    outer.parameters[-1], mean[-1] = parameter, update
    before = outer.state(0)
    with pytest.raises(NonFiniteError):
        outer.step(0, form(mean), rates=OuterRates(1.0, 0.9))
    torch.testing.assert_close(outer.state(0), before, rtol=0, atol=0, equal_nan=True)


def test_a_prepared_test_is_used_for_its_own_mean_only(monkeypatch):
    treat_as_large(monkeypatch, block_elements=16)
    replica = roomy(CollectiveSpec())
    scorer = Scorer(replica.outer, replica.learner, SAME_DATA, random.Random(0))
    harmless = encoded(torch.zeros_like(replica.outer.parameters))
    harmful = encoded(torch.randn(len(harmless[:]), generator=torch.Generator().manual_seed(0)) * 9)
    for prepared in (harmless, harmful):
        scorer.prepare(prepared)
        assert scorer.passes_probe(0, harmless, rows=8)
        assert not scorer.passes_probe(0, harmful, rows=8)


@pytest.mark.parametrize("spare_bytes", [0, 1 << 30])
def test_a_copy_for_replaying_is_spooled_if_memory_is_short(monkeypatch, tmp_path, spare_bytes):
    treat_as_large(monkeypatch)
    replica = Replica(born().learner, CollectiveSpec(), folder=tmp_path, spare_bytes=spare_bytes)
    overlapped_round(replica, 1, rates=OuterRates(0.7, 0.9))
    copied = replica.outer.shared_copy().vectors()
    torch.testing.assert_close(copied, replica.outer.vectors(), rtol=0, atol=0)
    assert {spool._folder_of(v) for v in copied.values()} == {None if spare_bytes else tmp_path}

"""How many layers a GPU streams, for models of the catalogue."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.swarm.inputs.models.residency import SLOTS, Residency, layer_bytes
from testkit.catalogue.plans import cell

GB = 1 << 30
LARGE = "32B, 10,000 instructions"


def residency_of(job):
    planned = cell(job, "3060")
    return Residency.of_whole(planned.run, planned.model, is_mixed=True)


@pytest.mark.parametrize(("job", "gigabytes"), [("8B, 10,000 instructions", 11), (LARGE, 45)])
def test_a_model_with_room_is_not_streamed(job, gigabytes):
    assert residency_of(job).streamed_layers(gigabytes * GB) == 0


def test_spare_host_memory_buys_a_larger_microbatch():
    residency = residency_of(LARGE)
    least, most = (residency.streamed_layers(11 * GB, spare) for spare in (0, None))
    tokens = [residency.microbatch_tokens(n, residency.budget(n, 11 * GB)) for n in (least, most)]
    assert SLOTS < least < most
    assert 1.5 * tokens[0] < tokens[1]


@given(st.integers(9 * GB, 30 * GB), st.integers(0, 20 * GB))
def test_the_choice_fits_both_memories(free, spare):
    residency = residency_of(LARGE)
    streamed = residency.streamed_layers(free, spare)
    budget = residency.budget(streamed, free)
    tokens = max(residency.longest_tokens, residency.microbatch_tokens(streamed, budget))
    assert residency.activations.size_within(tokens, 0) <= budget
    optional = streamed - residency.streamed_layers(free, 0)
    assert 0 <= optional * layer_bytes(residency.model) <= spare

"""A GPU's budget follows the peaks that it has measured."""

import pytest

from murmura.swarm.inputs.models import footprint
from murmura.swarm.training.learner.gpu_budget import GpuBudget
from testkit.catalogue.memory import spec_of
from testkit.catalogue.models import CATALOGUE

MODEL = spec_of(CATALOGUE["meta-llama/Llama-3.1-8B"], bits=4, is_split=False, context=512)
FIXED_BYTES = footprint.gpu_working_bytes(MODEL, footprint.whole(MODEL))


@pytest.fixture
def gpu():
    gpu = GpuBudget(MODEL, is_mixed=True)
    gpu.free_bytes = 16 << 30
    return gpu


@pytest.mark.parametrize("token_bytes", [6e6, 12e6])
def test_one_full_step_corrects_the_estimate_in_either_direction(gpu, token_bytes):
    room = gpu.budget
    gpu.observe(gpu.tokens_max, FIXED_BYTES + gpu.tokens_max * token_bytes)
    assert gpu.tokens_max * token_bytes == pytest.approx(room, rel=0.01)


def test_neither_a_short_step_nor_a_frugal_one_overrules_a_large_peak(gpu):
    gpu.observe(1000, FIXED_BYTES + 12e9)
    before = gpu.tokens_max
    gpu.observe(10, FIXED_BYTES + 1e9)
    gpu.observe(1000, FIXED_BYTES + 6e9)
    assert gpu.tokens_max == before


def test_a_nearly_full_card_recomputes_a_large_microbatch_instead_of_taking_tiny_ones(gpu):
    gpu.free_bytes = FIXED_BYTES + (600 << 20)
    activations = footprint.Activations.of(MODEL, footprint.whole(MODEL)).in_mixed_precision()
    assert gpu.tokens_max > 8 * activations.tokens_within(gpu.budget)
    assert activations.size_within(gpu.tokens_max, gpu.budget) <= gpu.budget

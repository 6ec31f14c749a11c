"""Number formats have exactly the bits of the libraries that define them, and loads report progress."""

import pytest
import torch

from murmura.swarm.inputs.huggingface import conversion, nf4, quantization
from murmura.swarm.inputs.huggingface.causal_lm import build_whole
from murmura.swarm.inputs.huggingface.quantization import bitsandbytes, quantize_matrix
from murmura.swarm.inputs.huggingface.widening import widen_fp8, widen_mxfp4
from murmura.swarm.inputs.model_files.formats import BLOCK
from murmura.swarm.runtime.hosting.load_progress import loaded_share
from testkit.swarm.huggingface.folders import make_folder

all_floats = pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])


@pytest.fixture(autouse=True)
def small_bands(monkeypatch):
    monkeypatch.setattr(conversion, "_BAND_ELEMENTS_MAX", 5000)
    torch.manual_seed(0)


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)
    assert torch.equal(found.nan_to_num().signbit(), expected.nan_to_num().signbit())


def hard_blocks(dtype):
    """The neighbors of all bounds and cell edges, any magnitude, infinities and NaN."""
    edges = torch.cat([nf4.bounds(), torch.arange(1, 17) / 16, torch.arange(1, 17) / -16])
    near = (edges.view(torch.int32)[:, None] + torch.arange(-32, 32).int()).view(torch.float32)
    near[:, 0] = 1
    every = torch.arange(1 << 16).short().view(torch.bfloat16).view(-1, BLOCK)
    return torch.cat([near, every, *quantization._trial(), torch.randn(999, BLOCK)]).to(dtype)


@all_floats
def test_nf4_has_the_codes_of_bitsandbytes(dtype):
    pytest.importorskip("bitsandbytes")
    rows = hard_blocks(dtype)
    expected, state = bitsandbytes().quantize_4bit(rows.float(), blocksize=BLOCK, quant_type="nf4")
    codes, scales = quantize_matrix(rows, 4)
    assert_same(codes.view(-1, 1), expected)
    assert_same(scales.flatten().float(), state.absmax)


@all_floats
def test_int8_rounds_each_value_relative_to_the_largest_of_its_block(dtype):
    rows = hard_blocks(dtype)
    codes, scales = quantize_matrix(rows, 8)
    assert_same(scales, rows.abs().amax(1, keepdim=True))
    assert_same(codes, (127 * (rows.float() / scales).nan_to_num()).round().to(torch.int8))


def test_mxfp4_has_the_values_of_transformers():
    from transformers.integrations.mxfp4 import convert_moe_packed_tensors

    codes = torch.randint(256, (3, 200, 5, 16), dtype=torch.uint8)
    scales = torch.randint(256, (3, 200, 5), dtype=torch.uint8)
    assert_same(widen_mxfp4(codes=codes, scales=scales), convert_moe_packed_tensors(codes, scales))


def test_each_matrix_of_an_fp8_stack_has_its_own_blocks():
    codes = torch.randint(256, (3, 100, 70), dtype=torch.uint8)
    scales = torch.rand(3, 4, 5)
    factors = scales[:, torch.arange(100) // 32][..., torch.arange(70) // 16]
    expected = codes.view(torch.float8_e4m3fn).float() * factors
    assert_same(widen_fp8((32, 16), codes=codes, scales=scales), expected.bfloat16())


def test_a_load_reports_its_progress_until_it_ends(tmp_path):
    shares = []

    def place(weight):
        shares.append(loaded_share())
        return weight

    build_whole(make_folder(tmp_path), seed=0, frozen_bits=8, place=place)
    assert shares == sorted(set(shares))
    assert 0 == shares[0] < 0.5 < shares[-1] < 1
    assert loaded_share() is None

"""A GPU converts weights to the same bits as the CPU, or leaves them to it."""

from functools import partial

import pytest
import torch

from murmura.swarm.inputs.huggingface import conversion, quantization, widening
from murmura.swarm.inputs.huggingface.quantization import dequantize, quantize, quantize_matrix
from murmura.swarm.runtime.hosting import device
from tests.devices.card import CARD, NAME, SETTING

SEEDED = torch.Generator().manual_seed(0)
MATRIX = torch.randn(600, 512, generator=SEEDED).bfloat16()
BYTES = torch.randint(127, (600, 512), dtype=torch.uint8, generator=SEEDED)
FORMATS = {
    "nf4": partial(quantize_matrix, MATRIX, 4),
    "int8": partial(quantize_matrix, MATRIX, 8),
    "mxfp4": partial(
        widening.widen_mxfp4, codes=BYTES.view(1, 600, 32, 16), scales=BYTES[None, :, :32]
    ),
    "fp8": partial(widening.widen_fp8, (128, 128), codes=BYTES, scales=MATRIX[:5, :4]),
}
assert_same = partial(torch.testing.assert_close, rtol=0, atol=0)


@pytest.fixture(params=FORMATS)
def check(request, card, monkeypatch):
    """Converts with a GPU, and compares with the CPU alone."""
    if request.param == "nf4":
        pytest.importorskip("bitsandbytes")
    monkeypatch.setattr(conversion, "_BAND_ELEMENTS_MAX", 100_000)
    conversion._is_exact.cache_clear()
    convert = FORMATS[request.param]
    expected = convert()
    device.find_device(SETTING)
    return lambda: assert_same(convert(), expected)


def test_the_bits_are_those_of_the_cpu(check):
    check()


@pytest.mark.skipif(SETTING == "mps", reason="Metal flushes subnormal numbers to zero")
def test_the_gpu_passes_every_trial(card):
    for each in (*map(quantization._conversion, (4, 8)), widening._MXFP4, widening._FP8):
        assert conversion._is_exact(each, NAME), each.name


def test_a_full_gpu_is_used_once_it_has_room_and_keeps_nothing(card, check):
    used, card.capacity = card.used, 0
    check()
    assert card.refused
    for _ in range(2):  # the first includes the trial
        card.reset()
        check()
        assert card.copied > 2 * MATRIX.numel()
        assert card.used <= used


@pytest.mark.parametrize("fault", [("allocation_max", 0), ("is_faulty", True)])
def test_the_cpu_finishes_a_matrix_after_a_failure(card, check, monkeypatch, fault):
    monkeypatch.setattr(conversion, "advance", partial(setattr, card, *fault))
    check()


@pytest.mark.parametrize("bits", [4, 8])
def test_a_gpu_that_is_off_by_one_bit_is_not_used(card, bits):
    def inexact(rows):
        if not rows.is_cpu:
            rows = torch.cat([rows[:, :1], rows[:, 1:] * (1 + 2**-23)], dim=1)
        return quantize(rows, bits)

    device.find_device(SETTING)
    rows = quantization._trial()[0].repeat(3, 1)
    expected = quantize(rows, bits)
    found = [torch.empty_like(each) for each in expected]
    conversion.Conversion("inexact", inexact, quantization._trial).write(found, sources=[rows])
    assert_same(found, expected)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_int8_is_decoded_as_on_the_cpu(card, dtype):
    codes, scales = quantize(MATRIX, 8)
    found = dequantize(codes.to(CARD), scales.to(CARD), dtype)
    torch.testing.assert_close(found.cpu(), dequantize(codes, scales, dtype))


def test_int8_is_decoded_without_a_float32_copy(card):
    codes, scales = (each.to(CARD) for each in quantize(MATRIX, 8))
    card.reset()
    dequantize(codes, scales, torch.bfloat16)
    assert card.peak - card.used < 3 * MATRIX.numel()

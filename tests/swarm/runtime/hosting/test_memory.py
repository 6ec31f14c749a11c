"""Recognizing a lack of memory, and trying again with more."""

import pytest
import torch

from murmura.swarm.runtime.hosting.memory import Shortage, is_device_full, is_out_of_memory


@pytest.mark.parametrize(
    ("error", "where"),
    [
        (torch.OutOfMemoryError(), "device"),
        (RuntimeError("MPS backend out of memory (MPS allocated: 17.9 GiB, ...)"), "device"),
        (RuntimeError("Invalid buffer size: 32.00 GiB"), "device"),
        (torch.AcceleratorError("CUDA error: out of memory"), "device"),
        (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling ..."), "device"),
        (MemoryError(), "host"),
        (torch.AcceleratorError("CUDA error: an illegal memory access was encountered"), None),
        (ValueError("MPS backend out of memory"), None),
    ],
)
def test_each_backends_error_is_recognized(error, where):
    assert (is_device_full(error), is_out_of_memory(error)) == (where == "device", bool(where))


def test_a_lasting_shortage_is_tested_ever_more_rarely_until_it_ends():
    shortage = Shortage()

    def interval(*, is_short):
        if is_short:
            shortage.occurred()
        return next(calls for calls in range(1, 9999) if shortage.may_be_over())

    assert [interval(is_short=True) for _ in range(8)] == [16, 32, 64, 128, 256, 512, 1024, 1024]
    interval(is_short=False)
    assert interval(is_short=True) == 16

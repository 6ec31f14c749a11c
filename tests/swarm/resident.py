"""Measure the memory that a piece of code needs."""

import re
from contextlib import contextmanager
from pathlib import Path

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from murmura.swarm.runtime.hosting import spool


def treat_as_large(monkeypatch, block_elements=64):
    """Make tiny tensors take the paths of large ones."""
    monkeypatch.setattr(spool, "LARGE_BYTES", 1024)
    monkeypatch.setattr(spool, "BLOCK_ELEMENTS", block_elements)


def _peak_bytes():
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])


@contextmanager
def grows_less_than(byte_count):
    """Check the peak of resident memory, which includes the pages of mapped files."""
    Path("/proc/self/clear_refs").write_text("5")
    before = _peak_bytes()
    yield
    growth = _peak_bytes() - before
    assert growth < byte_count, f"resident memory grew by {growth >> 20} MiB"


class Allocations(TorchDispatchMode):
    """Records the sizes of the new tensors with more than `above` elements, on this thread."""

    def __init__(self, above):
        super().__init__()
        self.above, self.sizes = above, []

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        is_new = isinstance(result, Tensor) and not function._schema.returns[0].alias_info
        if is_new and result.numel() > self.above:
            self.sizes.append(result.numel())
        return result

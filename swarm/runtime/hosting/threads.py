"""Imports torch with our settings. Call it before anything else imports torch."""

from __future__ import annotations

import os


def load_torch(threads: int) -> None:
    """Import torch (2 to 3 s the first time) and let it use `threads` cores from the calling thread."""
    disable_spinning()
    disable_native_jit()
    import torch

    torch.set_num_threads(threads)


def disable_native_jit() -> None:
    """Before torch is imported, keep it from sending ordinary GPU operations to Triton.

    Triton needs a C compiler, and those operations have no fallback (pytorch issue 196977).
    """
    os.environ.setdefault("TORCH_DISABLE_NATIVE_JIT", "1")


def disable_spinning() -> None:
    """Before torch is imported, disable spin-waiting unless the environment overrides that.

    When another program competes for a core, spinning threads mostly wait for a descheduled one:
    900 tokens/s instead of 7,000 with two threads and one busy core. Sleeping immediately costs
    little on an idle machine.
    """
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    os.environ.setdefault("GOMP_SPINCOUNT", "0")

"""`make test-gpu`: run the cases on this machine's GPU. Arguments are passed to pytest."""

import os
import sys
from pathlib import Path

import pytest

from murmura.swarm.runtime.hosting.threads import disable_native_jit

disable_native_jit()  # as every command does

import torch  # noqa: E402

from murmura.swarm.runtime.hosting.device import gpus  # noqa: E402

if not (gpus() or torch.mps.is_available()):
    sys.exit("No tests were run: PyTorch finds no GPU. If there is one, `murmura doctor` says why.")
os.environ["TEST_GPU"] = "real"
cases = sorted(map(str, Path(__file__).parent.glob("cases_*.py")))
sys.exit(pytest.main(["-q", "-W", "default", *cases, *sys.argv[1:]]))

"""`make test-gpu`: run the cases on this machine's GPU. Arguments are passed to pytest."""

import os
import sys
from pathlib import Path

import pytest
import torch

from murmura.swarm.runtime.hosting.device import gpus

if not (gpus() or torch.mps.is_available()):
    sys.exit("No tests were run: PyTorch finds no GPU. If there is one, `murmura doctor` says why.")
os.environ["TEST_GPU"] = "real"
cases = sorted(map(str, Path(__file__).parent.glob("cases_*.py")))
sys.exit(pytest.main(["-q", "-W", "default", *cases, *sys.argv[1:]]))

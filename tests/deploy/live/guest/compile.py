"""Compiles and loads a kernel, as a node does after 15 minutes of training."""

import sys

import torch

from murmura.swarm.training.learner.acceleration import _claim_cache

_claim_cache()
# Without vector instructions and precompiled headers, the emulated compiler takes minutes less.
options = {"compile_threads": 1, "cpp.simdlen": 1, "cpp_cache_precompile_headers": False}
torch._inductor.config.cpp.vec_isa_ok = False
compiled = torch.compile(lambda x: x * 2 + 1, fullgraph=True, options=options)
sys.stdout.write(f"compiled: {compiled(torch.arange(3.0)).tolist()}\n")

"""What members compute separately has the same bits with any CPU kernels and number of threads."""

import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import AdamWSpec, ByteTransformerSpec
from murmura.swarm.collective.methods import method_named
from murmura.swarm.collective.methods.layout import Fragments
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.runtime.averaging.codecs import CODECS, codec_of_means
from murmura.swarm.runtime.hosting.flat import FlatLayout
from murmura.swarm.runtime.hosting.optimizers import optimizer_of
from murmura.swarm.training.learner.perturbation import Perturbation
from testkit.patience import PATIENCE_S
from testkit.swarm.example_methods import load_example

pytestmark = [pytest.mark.process, pytest.mark.guard]

ELEMENTS = 100_003
"""Enough for several threads, each with a remainder that is not vectorized."""
PLUGINS = ("median", "sparseloco", "lgreco")
OLD_CPU = {
    "ATEN_CPU_CAPABILITY": "default",
    "GLIBC_TUNABLES": "glibc.cpu.hwcaps=-AVX2,-FMA",
    "MKL_ENABLE_INSTRUCTIONS": "SSE4_2",
}


def values(seed, dtype=torch.float32):
    """Sums of these are exact. Only one member encodes a chunk, so that may round in any way."""
    return torch.from_numpy(np.random.default_rng(seed).integers(-4095, 4096, ELEMENTS) / 4096).to(
        dtype
    )


def received(codec, seed):
    return codec.decode(codec.encode(values(seed)), ELEMENTS)


def outer_state(name):
    layout = FlatLayout({"a": (ELEMENTS // 3,), "b": (ELEMENTS - ELEMENTS // 3,)})
    outer = method_named(name)(CollectiveSpec(), Fragments(layout, [["a", "b"]]), values(0))
    for seed, rates in enumerate([None, OuterRates(1.3, 0.3), OuterRates(1.1, 0.0), None], 1):
        if name == "one_byte":
            mean = Perturbation([(bytes([seed]) * 16, [0.1 * n for n in range(11)])])
        else:
            mean = received(codec_of_means(outer.codec_of(0) or CODECS["int8"], 3), seed)
        outer.step(0, mean, last=seed == 4, rates=rates)
    return outer.vectors().values()


def replica_state(spec, dtype):
    parameters = values(0, dtype)
    optimizer = optimizer_of(spec)(parameters, ELEMENTS // 2)
    for step in range(3):
        optimizer.apply(values(step + 1, dtype) * 0.3, rate=1e-3, step=step)
    return parameters, *optimizer.vectors().values(), *optimizer.scalars().values()


def hashes():
    for name in PLUGINS:
        load_example(f"{name}_method")
    results = {name: outer_state(name) for name in ("diloco", "lion", "one_byte", *PLUGINS)}
    results |= {name: [received(codec, 0)] for name, codec in CODECS.items()}
    for dtype in (torch.float32, torch.float64):
        for spec in (AdamWSpec(), AdamWSpec(beta1=0.3), AdamWSpec(state_bits=8)):
            results[f"adamw {dtype} {spec.beta1} {spec.state_bits}"] = replica_state(spec, dtype)
    results["initial weights"] = build_stage(ByteTransformerSpec(), 1, 0, 7).parameters()
    return {
        name: hashlib.sha256(b"".join(t.detach().numpy().tobytes() for t in tensors)).hexdigest()
        for name, tensors in results.items()
    }


def hashes_in_child(threads, environ):
    output = subprocess.check_output(
        [sys.executable, "-m", __name__, str(threads)],
        cwd=Path(__file__).parents[2],
        env=os.environ | environ,
        timeout=PATIENCE_S,
    )
    return json.loads(output)


def test_outer_methods_codecs_replicas_and_initial_weights():
    machines = [(1, OLD_CPU), (3, {})]
    if torch.backends.cpu.get_cpu_capability() == "AVX512":
        machines.append((2, {"ATEN_CPU_CAPABILITY": "avx2"}))
    ours = hashes()
    for threads, environ in machines:
        theirs = hashes_in_child(threads, environ)
        assert [name for name in ours if ours[name] != theirs[name]] == [], (threads, environ)


if __name__ == "__main__":
    torch.set_num_threads(int(sys.argv[1]))
    json.dump(hashes(), sys.stdout)

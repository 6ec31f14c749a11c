"""Distil routed experts into one adapter, which needs no router.

    python distil.py LIBRARY TEXT OUT     LIBRARY is from `murmura export`; OUT is for `peft`

TEXT has a sample per line, on the experts' subjects. It need not be anyone's training data. Adapted
from multi-headed distillation (Zhmoginov et al. 2022, arXiv:2211.15774): there are no auxiliary
heads, and the router picks each sample's teacher.
"""

import random
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import torch
import torch.nn.functional as F
from peft import get_peft_model_state_dict
from safetensors.torch import save_file
from tqdm import tqdm

from murmura.swarm.results.expert_library.features import tokens_of
from murmura.swarm.results.expert_library.files import open_library
from murmura.swarm.results.expert_library.merging import merge_nearest


def distil(library, samples, steps=400, rate=2e-3):
    """Return an expert that starts as the mean of all. A sample is a tensor of tokens."""
    (merged,) = merge_nearest(library.experts(), 1)
    adapters = {name: t.clone().requires_grad_() for name, t in merged.adapters.items()}
    optimizer = torch.optim.Adam(adapters.values(), lr=rate)
    module = library.model.module
    lessons = [(sample[None], library.choose(sample.tolist())) for sample in samples]
    for tokens, teacher in tqdm(random.Random(0).choices(lessons, k=steps), disable=None):
        with library.using(teacher):
            target = module(tokens)[0].softmax(-1)
        optimizer.zero_grad()
        logits = torch.func.functional_call(module, adapters, (tokens,))[0]
        F.cross_entropy(logits, target).backward()
        optimizer.step()
    return replace(merged, name="distilled", adapters={n: t.detach() for n, t in adapters.items()})


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    source, text, out = map(Path, sys.argv[1:])
    library = open_library(source)
    if out.exists():
        sys.exit(f"{out} already exists")
    lines = text.read_text("utf-8").splitlines()
    tokens = [tokens_of(library.model, line)[: library.model.context] for line in lines]
    with library.using(distil(library, [torch.tensor(sample) for sample in tokens if sample])):
        state = get_peft_model_state_dict(library.model.module.network, save_embedding_layers=False)
    named = {f"base_model.model.{name}": tensor for name, tensor in state.items()}
    shutil.copytree(source / "base", out)
    save_file(named, out / "adapter_model.safetensors")

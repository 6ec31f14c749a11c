"""Runs of adapters on models with enough layers to stream."""

from __future__ import annotations

import pytest

from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder

LAYERS = 5
WIDE = {"hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 12}
"""Its layers take far more memory than its activations."""
_EXPERTS = {"num_experts": 8, "moe_intermediate_size": 64, "num_experts_per_tok": 2}


def streamable_run(folder, kind="qwen3", bits=16, stages=0, **sizes):
    if bits == 4:
        pytest.importorskip("bitsandbytes")
    config = {"num_hidden_layers": LAYERS, "hidden_size": 64, "intermediate_size": 128}
    config |= _EXPERTS if kind == "qwen3_moe" else {}
    model = make_folder(folder / "model", kind=kind, **config | sizes)
    data = write_rows(folder / "rows.jsonl", faq(32))
    return new(data, model, rank=2, base_bits=bits, teach="skill", batch=4, stages=stages)

"""Adapters that were trained on quantized weights are exported as the model that was validated."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from murmura.node.commands.results.model_file import open_model
from murmura.node.stored.history.model_card import write_credits
from murmura.node.stored.run.snapshot import snapshot_path
from murmura.swarm.inputs.huggingface.network import WHOLE, build
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder, transformers

TOKENS = torch.arange(3, 23)[None]


@pytest.mark.parametrize("bits", [4, 8])
@torch.no_grad()
@pytest.mark.sampled
def test_exports_compute_what_training_did_unless_the_original_weights_are_wanted(tmp_path, bits):
    if bits == 4:
        pytest.importorskip("bitsandbytes")
    folder = make_folder(tmp_path / "model", hidden_size=64, initializer_range=0.2)
    transformers.AutoModelForCausalLM.from_pretrained(folder).bfloat16().save_pretrained(folder)
    run = new(write_rows(tmp_path / "faq.jsonl", faq(20)), folder, rank=4, base_bits=bits)
    trained, unquantized = (build(replace(run.model, base_bits=b), WHOLE, 0) for b in (bits, 32))
    generator = torch.Generator().manual_seed(0)
    adapters = {
        name: parameter.normal_(std=0.05, generator=generator)
        for name, parameter in trained.named_parameters()
        if parameter.requires_grad
    }
    unquantized.load_state_dict(adapters, strict=False)
    assert (trained(TOKENS) - unquantized(TOKENS)).abs().max() > 0.02

    for merge, expected in ((True, trained), (False, trained), ("original", unquantized)):
        path = tmp_path / str(merge)
        save_model(path, run, adapters, describe(run, 1), merge=merge, dtype="float32")
        torch.testing.assert_close(
            open_model(path).module(TOKENS), expected(TOKENS), atol=1e-3, rtol=0
        )
        assert any("--merged" in warning for warning in write_credits(path, run, 1, ())) == (
            not merge
        )
    with snapshot_path(SimpleNamespace(state_dir=tmp_path)) as path:  # as for `murmura chat`
        save_model(path, run, adapters, describe(run, 1))
        assert write_credits(path, run, 1, ()) == []

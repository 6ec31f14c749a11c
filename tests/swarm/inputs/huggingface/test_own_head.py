"""Some tuned checkpoints store their own output layer, although the config still ties it."""

import pytest
import torch

pytest.importorskip("transformers", reason="the extra `huggingface` is not installed")

import transformers
from safetensors.torch import load_file, save_file

from murmura.swarm.inputs.huggingface.causal_lm import WHOLE
from murmura.swarm.inputs.huggingface.loading import Target, load_whole
from murmura.swarm.inputs.huggingface.network import build
from murmura.swarm.inputs.huggingface.opening import describe
from testkit.swarm.huggingface.families import write_family


@pytest.mark.parametrize(("differs", "rank"), [(True, 0), (True, 2), (False, 0)])
def test_training_and_inference_start_from_what_transformers_loads(tmp_path, differs, rank):
    write_family("smollm2", tmp_path, num_hidden_layers=1)
    tensors = load_file(tmp_path / "model.safetensors")
    embedding = tensors["model.embed_tokens.weight"]
    tensors["lm_head.weight"] = embedding.flip(0) if differs else embedding.clone()
    save_file(tensors, tmp_path / "model.safetensors", {"format": "pt"})
    tokens = torch.arange(20)[None]
    expected = transformers.AutoModelForCausalLM.from_pretrained(tmp_path)(tokens).logits
    spec, _ = describe(tmp_path, rank=rank, files=2)
    assert spec.tied is not differs
    for model in (build(spec, WHOLE, seed=0), load_whole(tmp_path, Target("cpu"))):
        torch.testing.assert_close(model(tokens), expected, atol=1e-4, rtol=1e-4)

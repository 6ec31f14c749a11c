"""Adapters that `peft` has saved are tuned further from exactly where they were."""

import json
import shutil

import pytest
import torch

pytest.importorskip("peft", reason="the extra `huggingface` is not installed")

import peft
from transformers import AutoModelForCausalLM

from murmura.node.errors import ConfigError
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import new
from testkit.swarm.huggingface.folders import make_folder

pytestmark = pytest.mark.filterwarnings("ignore:.*(save_embedding_layers|tie_word_embeddings)")
TOKENS = torch.arange(3, 20)[None]


def with_peft(base, **settings):
    config = peft.LoraConfig(r=4, init_lora_weights=False, task_type="CAUSAL_LM", **settings)
    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    return peft.get_peft_model(model, config).eval()


def trained(module):
    return sum(each.numel() for each in module.parameters() if each.requires_grad)


@pytest.mark.parametrize(
    ("settings", "is_tied"),
    [
        ({"target_modules": ["q_proj", "lm_head"]}, False),
        ({"target_modules": ["embed_tokens", "lm_head"]}, True),
        ({"target_modules": ["q_proj", "of_another_model"], "use_rslora": True}, False),
        ({"target_modules": r".*(0\.mlp\.up|[qv])_proj"}, False),
        ({"target_modules": ["q_proj"], "layers_to_transform": 0}, False),
        ({"target_modules": ["q_proj"], "exclude_modules": r".*\.0\..*"}, False),
    ],
)
def test_the_tensors_decide_the_targets(data, tmp_path, settings, is_tied):
    theirs = with_peft(make_folder(tmp_path / "base", tie_word_embeddings=is_tied), **settings)
    theirs.save_pretrained(path := tmp_path / "adapters")
    ours = open_task(new(data, path)).build(0)
    assert trained(ours) == trained(theirs)
    for module in (ours, open_folder(path).module):
        assert torch.allclose(module(TOKENS), theirs(TOKENS).logits, atol=1e-4)


def test_a_head_that_was_trained_as_a_whole_is_not_dropped(data, base, tmp_path):
    theirs = with_peft(base, target_modules=["lm_head"])
    theirs.lm_head.base_layer.weight[0, 0] += 1
    theirs.save_pretrained(tmp_path)
    with pytest.raises(ConfigError, match="nor a copy of its own weights"):
        new(data, tmp_path)


def test_a_quantized_base_is_refused_with_the_file_to_edit(data, base, tmp_path):
    config = shutil.copytree(base, tmp_path / "base") / "config.json"
    with_peft(config.parent).save_pretrained(tmp_path / "adapters")
    quantized = {"quantization_config": {"quant_method": "bitsandbytes"}}
    config.write_text(json.dumps(json.loads(config.read_text()) | quantized))
    with pytest.raises(ConfigError, match="16-bit model in adapter_config"):
        new(data, tmp_path / "adapters")

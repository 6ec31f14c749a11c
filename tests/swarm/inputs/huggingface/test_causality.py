import pytest

pytest.importorskip("transformers", reason="the extra `huggingface` is not installed")

import transformers

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.model_folder import ModelFolder
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.causality import check_causal
from testkit.swarm.huggingface.families import write_tokenizer


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "keys", "reason"),
    [
        ("bert", {}, "is not causal"),
        ("roberta", {}, "is not causal"),
        ("xlm", {}, "is not causal"),
        ("gemma3_text", {"use_bidirectional_attention": True}, "is not causal"),
        ("bart", {}, "is an encoder-decoder"),
        ("whisper", {}, "is an encoder-decoder"),
    ],
)
def test_a_new_run_refuses_a_model_that_sees_later_tokens(tmp_path, kind, keys, reason):
    write_tokenizer("smollm2", tmp_path)
    transformers.CONFIG_MAPPING[kind](**keys).save_pretrained(tmp_path)
    with pytest.raises(DataError, match=reason):
        ModelFolder(tmp_path, Choices(model=str(tmp_path)))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "keys"),
    [("bert", {"is_decoder": True}), ("gpt_oss", {}), ("mamba", {}), ("deepseek_v3", {})],
)
def test_a_causal_model_passes_at_its_published_size(tmp_path, kind, keys):
    transformers.CONFIG_MAPPING[kind](**keys).save_pretrained(tmp_path)
    assert check_causal(tmp_path) is None

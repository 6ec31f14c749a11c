"""`murmura new` compares the headers of a model's weights with its config."""

import pytest
import torch

from murmura.node.errors import ConfigError
from murmura.swarm.runtime.state.tensor_file import TensorReader
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder
from testkit.swarm.huggingface.quantized import read_tensors, write_shards

EXPERT = "model.layers.1.block_sparse_moe.experts.1.w2.weight"


@pytest.mark.parametrize(
    ("name", "tensor", "message"),
    [
        ("lm_head.weight", None, "lack 1 tensors of the model, lm_head"),
        ("model.embed_tokens.weight", torch.zeros(3, 5), r"embed_tokens.weight is \[3, 5\]"),
        (EXPERT, None, r"layers.1.mlp.experts.down_proj is \[2, "),
        (EXPERT, torch.zeros(3, 5), "do not fit their config: model.layers.1.mlp.experts"),
    ],
)
def test_they_are_refused_without_being_read(tmp_path, monkeypatch, name, tensor, message):
    folder = make_folder(
        tmp_path / "model", kind="mixtral", num_local_experts=3, tie_word_embeddings=False
    )
    tensors = read_tensors(folder) | {name: tensor}
    write_shards(folder, {key: value for key, value in tensors.items() if value is not None})
    monkeypatch.delattr(TensorReader, "read_as")
    with pytest.raises(ConfigError, match=message):
        new(write_rows(tmp_path / "faq.jsonl", faq(8)), folder)

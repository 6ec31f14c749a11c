"""The weights tell which tokens a model has never learned."""

import pytest
import torch
from safetensors.torch import load_file, save_file

from murmura.swarm.inputs.huggingface.token_rows import UntrainedRows, untrained_rows
from testkit.swarm.huggingface.folders import make_folder

EMBEDDING, HEAD = "model.embed_tokens.weight", "lm_head.weight"
TOKEN = 1500
ROWS = {
    "zero": lambda rows: 1e-6 * rows[TOKEN],
    "mean": lambda rows: rows.mean(0),
    "neighbour": lambda rows: 1.02 * rows[TOKEN + 1],
    "distant": lambda rows: rows[7],
}


def model_with(folder, name, row, **config):
    path = make_folder(folder, vocab_size=2100, **config) / "model.safetensors"
    tensors = load_file(path)
    tensors[name] += 0.02  # the mean of trained rows is not zero
    tensors[name][TOKEN] = ROWS[row](tensors[name])
    save_file({key: tensor.bfloat16() for key, tensor in tensors.items()}, path, {"format": "pt"})
    return folder


@pytest.mark.parametrize("row", ROWS)
@pytest.mark.parametrize(("name", "target"), [(EMBEDDING, "embed_tokens"), (HEAD, "lm_head")])
def test_only_the_untrained_row_and_its_matrix_are_found(tmp_path, name, target, row):
    used = {2, TOKEN, 2099}
    found = untrained_rows(model_with(tmp_path, name, row), read=used, written=used)
    assert found == ({TOKEN}, (target,), pytest.approx(0.02, rel=0.1))


def test_the_head_matters_only_for_tokens_that_the_model_writes(tmp_path):
    folder = model_with(tmp_path / "untied", HEAD, "zero")
    assert untrained_rows(folder, read={2, TOKEN}, written={2}) == UntrainedRows()
    folder = model_with(tmp_path / "tied", EMBEDDING, "zero", tie_word_embeddings=True)
    assert untrained_rows(folder, read={TOKEN}, written={2}).targets == ("embed_tokens",)
    found = untrained_rows(folder, read={TOKEN}, written={TOKEN})
    assert found.targets == ("embed_tokens", "lm_head")


@pytest.mark.parametrize("row", ["zero", "mean", "neighbour"])
def test_a_model_that_is_elsewhere_is_judged_from_a_part_of_its_rows(tmp_path, row):
    path = model_with(tmp_path, HEAD, row) / "model.safetensors"
    content, head = path.read_bytes(), load_file(path)[HEAD]
    head_bytes = head.numel() * torch.bfloat16.itemsize
    header = 8 + int.from_bytes(content[:8], "little")
    path.write_bytes(content[:header].ljust(len(content), b"\0"))
    fetched = []

    def fetch(file, span):
        fetched.append(len(span))
        with file.open("r+b") as target:
            target.seek(span.start)
            target.write(content[span.start : span.stop])

    found = untrained_rows(tmp_path, read=(), written={2, TOKEN}, fetch=fetch)
    assert found == ({TOKEN}, ("lm_head",), pytest.approx(0.02, rel=0.1))
    assert sum(fetched) < head_bytes / 4

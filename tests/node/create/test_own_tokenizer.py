"""A small model gets a tokenizer that is trained on its data."""

import tomllib
from pathlib import Path

import pytest

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.commands.create.architecture import llama_of_size
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.own_tokenizer import (
    needs_own_tokenizer,
    train_tokenizer,
    vocabulary_for,
)
from murmura.node.errors import ConfigError
from murmura.node.stored.exports.destination import default_destination
from murmura.protocols.run import run_from_plain
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from testkit.swarm.data.shards.corpora import write_shard

pytest.importorskip("transformers", reason="the extra `huggingface` is not installed")

DOCUMENTS = [f"Row {n} of the orchard has ripe plums." for n in range(500)]


@pytest.fixture(autouse=True)
def _own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("MURMURA_STATE_DIR", str(tmp_path / "state"))


@pytest.mark.parametrize(
    ("choices", "is_own"),
    [
        (Choices(size=65_000), True),
        (Choices(size=2_000_000), True),
        (Choices(size=150_000_000), False),
        (Choices(size=150_000_000, tokenizer="new"), True),
        (Choices(size=2_000_000, tokenizer="mine"), False),
        (Choices(size=2_000_000, own_data=True), False),
        (Choices(model="base"), False),
    ],
)
def test_it_is_trained_if_the_embedding_would_dominate(choices, is_own):
    assert needs_own_tokenizer(choices) == is_own


@pytest.mark.parametrize("stages", [0, 2])
@pytest.mark.parametrize("size", [200_000, 2_000_000, 15_000_000])
def test_most_parameters_are_then_in_the_layers(size, stages):
    tokens = vocabulary_for(Choices(size=size, stages=stages))
    model = llama_of_size(size, tokens=tokens, stages=stages)
    assert size / 10 < model.embedding_parameters < size / 2


@pytest.mark.parametrize("name", ["c/0.txt", pytest.param("c/0.parquet", marks=pytest.mark.slow)])
def test_it_reads_any_text_and_the_same_command_gives_the_same_run(tmp_path, name, capsys):
    file = tmp_path / name
    if file.suffix == ".txt":
        file.parent.mkdir()
        file.write_text("\n\n".join(DOCUMENTS))
    else:
        write_shard(file, DOCUMENTS)
    text, again = (run_file_for(str(file.parent), size=65_000, context=32) for _ in range(2))
    assert text == again
    assert "trained on the data" in capsys.readouterr().err
    run = run_from_plain(tomllib.loads(text))
    assert run.data.kind == ("examples" if file.suffix == ".txt" else "shards")
    assert run.model.vocabulary <= 512
    assert default_destination(run, folder=tmp_path).name == "c-model"
    tokenizer = load_tokenizer(Path(run.model.folder))
    assert len(tokenizer.encode(known := "Row 7 of the orchard has ripe plums.")) < 0.6 * len(known)
    assert tokenizer.decode(tokenizer.encode(unknown := "Ünïcode 你好\n\t🙂")) == unknown


def test_text_without_spaces_gives_no_huge_token():
    files = train_tokenizer(["ab" * 200_000], 512)
    assert len(files["tokenizer.json"]) < 50_000


def test_it_is_never_made_of_data_that_stays_at_home(tmp_path):
    with pytest.raises(ConfigError, match="excludes --tokenizer new"):
        run_file_for(str(tmp_path), size=65_000, tokenizer="new", own_data=True)

"""Configs and tokenizers that would exhaust a node's memory or time are refused."""

import json
from dataclasses import replace

import pytest

from murmura.protocols.run import TextSpec
from murmura.swarm.inputs.data.corpus.encoding import TokenEncoder
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import Passage
from murmura.swarm.inputs.data.legacy.text import read_text
from murmura.swarm.inputs.data.legacy.tokens import run_tokens
from murmura.swarm.inputs.huggingface.causal_lm import WHOLE
from murmura.swarm.inputs.huggingface.opening import check_model, describe, stage_outline
from murmura.swarm.inputs.model_files import limits
from murmura.swarm.inputs.tokenizers import process as tokenizer_process
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer, open_tokenizer
from testkit.swarm.huggingface.folders import VOCABULARY, make_folder, transformers

NEO = {"kind": "gpt_neo", "num_layers": 3, "attention_types": [[["global"], 3]]}


def change(path, **values):
    path.write_text(json.dumps(json.loads(path.read_text()) | values))


def replacing(content, **pattern):
    return {"type": "Replace", "pattern": pattern or {"String": "a"}, "content": content}


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"max_position_embeddings": 300_000}, "MB of buffers"),
        ({"num_layers": 10**6}, "'num_layers' is above"),
        ({"num_labels": 10**6}, "'num_labels' is above"),
        ({"attention_types": [[["global"], 10**6]]}, "'attention_types' is above"),
        ({"intermediate_size": 10**7}, "its config gives"),
    ],
)
def test_an_oversized_config(tmp_path, values, message):
    spec, _ = describe(make_folder(tmp_path, weights=False, **NEO))
    change(tmp_path / "config.json", **values)
    with pytest.raises(DataError, match=message):
        stage_outline(spec, WHOLE)


def test_attention_that_grows_with_the_square_of_the_context(tmp_path):
    spec, _ = describe(make_folder(tmp_path, weights=False, **NEO))
    check_model(spec)
    with pytest.raises(DataError, match="for a sequence of 1,048,576 tokens"):
        check_model(replace(spec, context=1 << 20))


def test_too_many_modules(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "_MODULES_MAX", 20)
    with pytest.raises(DataError, match="more than 20 modules"):
        describe(make_folder(tmp_path, weights=False))


@pytest.mark.slow
def test_the_defaults_of_every_architecture_are_within_the_limits():
    for kind in transformers.models.auto.modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES:
        fields = transformers.CONFIG_MAPPING[kind].__dataclass_fields__
        limits.check_integers({name: field.default for name, field in fields.items()})


@pytest.mark.parametrize("load", [open_tokenizer, load_tokenizer])
@pytest.mark.parametrize("part", ["normalizer", "decoder"])
def test_nested_replacements(tmp_path, load, part):
    steps = {"type": "Sequence", f"{part}s": [replacing("a" * 10)] * 5}
    change(make_folder(tmp_path, weights=False) / "tokenizer.json", **{part: steps})
    with pytest.raises(DataError, match="can expand a text"):
        load(tmp_path)


@pytest.mark.process
@pytest.mark.parametrize(
    ("normalizer", "message"),
    [
        (replacing("z" * 20), "tokens per byte"),
        (replacing("", Regex=r"(a|aa){1,18}\1\d"), "far more time"),
    ],
)
def test_a_tokenizer_that_is_expensive_on_the_data(tmp_path, monkeypatch, normalizer, message):
    monkeypatch.setattr(tokenizer_process, "_RESERVE_S", 0.5)
    folder, text = make_folder(tmp_path / "model", weights=False), tmp_path / "text.txt"
    change(folder / "tokenizer.json", normalizer=normalizer)
    text.write_text("a" * 10_000)
    data = TextSpec(pattern=str(text), sha256=read_text(str(text), bytes_max=1 << 20).sha256)
    with pytest.raises(DataError, match=message):
        run_tokens(data, folder, vocabulary=VOCABULARY)
    encoder = TokenEncoder(describe(folder)[0], load_tokenizer(folder), None)
    with pytest.raises(DataError, match=message):
        encoder.encode(Passage(text.read_text()))

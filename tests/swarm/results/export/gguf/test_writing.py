"""GGUF export, as far as it can be checked without llama.cpp."""

import json
import weakref

import pytest
import torch

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.gguf.writing import check_gguf, save_gguf
from murmura.swarm.results.export.huggingface.trained import TrainedModel
from murmura.swarm.results.export.writing import save_model
from testkit.swarm.data.corpus.runs import moods, new, write_rows
from testkit.swarm.export.gguf.exports import export_both, tuned, with_splitting, write_mixture
from testkit.swarm.export.models import TOKENS, load, perturbed, trained
from testkit.swarm.huggingface.families import TEMPLATES, write_family
from testkit.swarm.huggingface.folders import LETTER, add_reserved, transformers, write_letters
from testkit.swarm.huggingface.published import update_json

gguf = pytest.importorskip("gguf")


@pytest.mark.parametrize("options", [{}, {"rank": 2}, {"stages": 3}], ids=str)
@pytest.mark.sampled
def test_transformers_reads_back_the_trained_model(tmp_path, options):
    file, folder = export_both(write_family("smollm2", tmp_path / "base"), **options)
    found = load(tmp_path, gguf_file=file.name)(TOKENS).logits
    torch.testing.assert_close(found, load(folder)(TOKENS).logits)


def test_experts_are_stored_as_llama_cpp_reads_them(tmp_path):
    file, folder = export_both(write_mixture(tmp_path / "base"), dtype="float16")
    stored = {t.name: torch.tensor(t.data) for t in gguf.GGUFReader(file).tensors}
    experts = load(folder, dtype=torch.float16).model.layers[0].mlp.experts
    gate, up, down = (stored[f"blk.0.ffn_{part}_exps.weight"] for part in ("gate", "up", "down"))
    assert torch.equal(torch.cat([gate, up], dim=1), experts.gate_up_proj)
    assert torch.equal(down, experts.down_proj)
    assert stored["blk.0.ffn_gate_inp.weight"].dtype == torch.float32


@pytest.mark.parametrize("config", [{"norm_topk_prob": False}, {"mlp_only_layers": [0]}], ids=str)
def test_a_mixture_that_llama_cpp_would_compute_differently_is_refused(tmp_path, config):
    with pytest.raises(DataError, match="not a mixture"):
        check_gguf(tmp_path / "model.gguf", tuned(write_mixture(tmp_path / "base", **config))[0])


def test_the_file_has_the_template_the_stop_tokens_and_the_dtype(tmp_path):
    file, folder = export_both(write_family("llama3", tmp_path / "base"), dtype="bfloat16")
    reader = gguf.GGUFReader(file)
    fields = {name: field.contents() for name, field in reader.fields.items()}
    assert fields["tokenizer.chat_template"] == (TEMPLATES / "llama3.jinja").read_text()
    stops = {fields[f"tokenizer.ggml.{name}_token_id"] for name in ("eos", "eot", "eom")}
    assert stops == set(transformers.GenerationConfig.from_pretrained(folder).eos_token_id)
    assert {(len(t.shape), t.tensor_type.name) for t in reader.tensors} == {(1, "F32"), (2, "BF16")}


def test_tekken_is_named_and_the_modelfile_has_the_default_system_message(tmp_path):
    file, _ = export_both(with_splitting(write_family("llama3", tmp_path / "base"), "tekken"))
    assert gguf.GGUFReader(file).fields["tokenizer.ggml.pre"].contents() == "tekken"
    modelfile = file.with_suffix(".Modelfile").read_text()
    assert 'FROM "./model.gguf"\nPARAMETER repeat_penalty 1\n' in modelfile
    assert "<|start_header_id|>system" in modelfile
    assert "<|begin_of_text|>" not in modelfile  # ollama adds it


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "0.8 0 1 0"),
        ({"do_sample": False}, "0 0 1 0"),
        ({"do_sample": True, "temperature": 0.6, "top_k": 20, "top_p": 0.95}, "0.6 20 0.95 0"),
    ],
)
def test_ollama_samples_as_chat_does(tmp_path, settings, expected):
    base = write_family("smollm2", tmp_path / "base")
    (base / "generation_config.json").write_text(json.dumps(settings))
    data = write_letters(tmp_path / "letters")
    run = new(data, base)
    save_gguf(file := tmp_path / "model.gguf", run, perturbed(run, 1)[0], step=1)
    lines = file.with_suffix(".Modelfile").read_text().splitlines()
    found = dict(line.split()[1:] for line in lines if line.startswith("PARAMETER"))
    assert [found[name] for name in ("temperature", "top_k", "top_p", "min_p")] == expected.split()


@pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")
def test_a_classifier_is_greedy_and_keeps_its_new_labels(tmp_path):
    base = write_family("smollm2", tmp_path / "base")
    labels = add_reserved(base)[:2]
    run = new(write_rows(tmp_path / "moods.jsonl", moods(40)), base, rank=2)
    assert set(labels) <= set(run.model.lora.token_ids)
    parameters = trained(run, 3).parameters()
    for name in ("model.gguf", "merged"):
        save_model(tmp_path / name, run, parameters, describe(run, 1), merge=True)
    found = load(tmp_path, gguf_file="model.gguf")(TOKENS).logits
    torch.testing.assert_close(found, load(tmp_path / "merged")(TOKENS).logits)
    fields = gguf.GGUFReader(tmp_path / "model.gguf").fields
    kinds = fields["tokenizer.ggml.token_type"].contents()
    assert {kinds[token] for token in labels} == {gguf.TokenType.USER_DEFINED}
    assert kinds[fields["tokenizer.ggml.eos_token_id"].contents()] == gguf.TokenType.CONTROL
    assert fields["general.sampling.temp"].contents() == 0
    assert "PARAMETER temperature 0\n" in (tmp_path / "model.Modelfile").read_text()


def test_only_one_tensor_is_held_at_a_time(tmp_path, monkeypatch):
    run, parameters = tuned(write_family("qwen3", tmp_path / "base"), rank=2)
    read, storages = TrainedModel.__getitem__, []

    def tracked(model, name):
        assert all(storage() is None for storage in storages)
        tensor = read(model, name).clone()
        storages.append(weakref.ref(tensor.untyped_storage()))
        return tensor

    monkeypatch.setattr(TrainedModel, "__getitem__", tracked)
    save_gguf(tmp_path / "model.gguf", run, parameters, step=1)
    assert len(storages) == len(gguf.GGUFReader(tmp_path / "model.gguf").tensors)


def test_a_failed_export_keeps_existing_files(tmp_path):
    run, parameters = tuned(write_family("llama2", tmp_path / "base"))
    parameters["network.lm_head.weight"].fill_(1e9)
    for name, problem in (("model.gguf", "overflow"), ("base.gguf", "base model")):
        (tmp_path / name).write_bytes(b"earlier")
        with pytest.raises(DataError, match=problem):
            save_gguf(tmp_path / name, run, parameters, step=1, dtype="float16")
        assert [file.read_bytes() for file in tmp_path.glob(f"{name}*")] == [b"earlier"]


@pytest.mark.parametrize(
    ("family", "config", "tokenizer", "named"),
    [
        ("gpt2", {}, {}, "gpt2"),
        ("llama2", {"hidden_act": "gelu"}, {}, "the activation gelu"),
        ("llama2", {"rope_scaling": {"rope_type": "dynamic", "factor": 2.0}}, {}, "dynamic"),
        ("llama3", {}, {"normalizer": {"type": "NFKC"}}, "this kind of tokenizer"),
    ],
)
def test_other_models_are_referred_to_the_converter(tmp_path, family, config, tokenizer, named):
    base = write_family(family, tmp_path / "base", **config)
    update_json(base / "tokenizer.json", tokenizer)
    with pytest.raises(DataError, match=f"not {named}.*convert_hf_to_gguf"):
        check_gguf(tmp_path / "model.gguf", tuned(base)[0])


def test_a_built_in_model_is_refused(tmp_path):
    (tmp_path / "letters.txt").write_text(LETTER * 200)
    with pytest.raises(DataError, match="built-in"):
        check_gguf(tmp_path / "model.gguf", new(tmp_path / "letters.txt"))

"""`murmura new --size`, the recipe from scratch, and runs on shards."""

import re
import tomllib
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
from click.testing import CliRunner

from murmura.node.commands.cli.commands.new import command, run_file_for
from murmura.node.commands.create import corpus as corpus_module
from murmura.node.commands.create import scaling_rules
from murmura.node.commands.create.architecture import llama_of_size
from murmura.node.daemon.files.sharing import shard_exchange
from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.protocols.run import run_from_plain
from murmura.swarm.inputs.data.shards.cache import Cache
from murmura.swarm.inputs.data.shards.opening import stored_list
from murmura.swarm.inputs.data.shards.store import Store
from murmura.swarm.inputs.kinds.opening import open_text
from testkit.fakes.local_hub import COMMIT, NAME
from testkit.swarm.data.shards.corpora import (
    documents,
    new_run,
    write_corpus,
    write_shard,
    write_tokenizer,
)
from tests.swarm.inputs.data.shards.conftest import serve as serve


@pytest.fixture(autouse=True)
def _own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("MURMURA_STATE_DIR", str(tmp_path / "state"))


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    return write_tokenizer(tmp_path_factory.mktemp("tokenizer"))


@pytest.mark.parametrize("stages", [0, 3])
@pytest.mark.parametrize("size", [1e7, 3e7, 15e7, 5e8, 1e9, 8e9, 7e10])
def test_a_model_has_the_stated_size_and_a_usual_shape(size, stages):
    model = llama_of_size(int(size), tokens=49_150, stages=stages)
    assert model.parameters == pytest.approx(size, rel=0.03)
    assert 2 <= model.hidden / model.width <= 4.5
    assert model.layers <= 64
    assert model.width % model.heads == model.heads % model.kv_heads == model.hidden % 32 == 0
    assert not (stages and model.tied)


@pytest.mark.parametrize("tokens", [32_000, 49_152, 151_665, 262_144])
@pytest.mark.parametrize("stages", [0, 3])
@pytest.mark.sampled
def test_a_model_that_is_mostly_embedding_is_not_deep_and_narrow(tokens, stages):
    for per_token in range(34, 600, 7):
        size = per_token * tokens * (2 if stages else 1)
        model = llama_of_size(size, tokens=tokens, stages=stages)
        assert stages <= model.layers <= 2 * model.width**0.5
        assert model.parameters == pytest.approx(size, rel=0.12)
        assert model.width % (2 * model.heads) == model.heads % model.kv_heads == 0


def test_a_size_below_the_embedding_is_explained():
    with pytest.raises(ConfigError, match=r"49,152 tokens, the smallest model has 1,59\d,\d+"):
        llama_of_size(10**6, tokens=49_152)


def test_the_batch_grows_and_the_rates_follow_the_width():
    batches = [scaling_rules.batch_tokens(int(tokens)) for tokens in (1e6, 3e9, 2e10, 16e10)]
    assert batches == [2**10, 2**19, 2**21, 2**22]
    narrow, wide = (scaling_rules.muon_rates(width, 2**19, tied=True) for width in (192, 768))
    assert wide.lr == pytest.approx(narrow.lr / 2) == pytest.approx(0.02, rel=0.2)
    assert wide.lr * wide.head_scale == pytest.approx(narrow.lr * narrow.head_scale / 4)


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("--tokenizer t", "requires --size"),
        ("--size 1M --tokenizer t --model m", "excludes --model"),
        ("--shards", "requires --size or --model"),
        ("--shards --model m --own-data", "excludes --own-data"),
    ],
)
def test_conflicting_flags_are_refused(flags, problem):
    assert problem in CliRunner().invoke(command, ["corpus", *flags.split()]).output


@pytest.mark.slow
def test_a_run_on_mixed_formats_has_the_recipe_and_a_close_estimate(tmp_path, tokenizer, capsys):
    for shard, ending in enumerate(("parquet", "jsonl", "jsonl.gz", "jsonl.zst") * 2):
        write_shard(tmp_path / "c" / f"{shard}.{ending}", documents(shard))
    _, run = new_run(tmp_path / "c", tokenizer)
    assert (run.data.kind, run.optimizer.kind, run.mode) == ("shards", "muon", "collective")
    assert run.model.parameters == llama_of_size(40_000, tokens=300).parameters
    assert run.training.tokens == 20 * run.model.parameters
    said = capsys.readouterr().err
    assert "an estimated" in said
    assert "Warning: the run repeats its data" in said
    text = open_text(run)
    text.rows(range(text.order.pass_rows))
    assert text.order.pass_rows * 64 == run.data.training_tokens
    assert run.data.training_tokens == pytest.approx(text.tokens_read, rel=0.12)


@pytest.mark.slow
def test_a_hub_corpus_is_pinned_and_only_sampled(tmp_path, tokenizer, serve, capsys):
    hub = serve(write_corpus(tmp_path / "c", 20))
    _, run = new_run(f"{NAME}@main", tokenizer, size=10**9, memory=(10**12,))
    assert (run.data.hub, run.data.revision, run.data.pattern) == (NAME, COMMIT, "")
    assert len(hub.downloads) == 4
    assert re.search(r"long job, of about \d{3,} d.*recent GPU", capsys.readouterr().err)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"stages": 2}, {"optimizer_bits": 8}])
def test_adamw_replaces_muon_where_that_cannot_run(tmp_path, tokenizer, options):
    _, run = new_run(write_corpus(tmp_path / "c", 1), tokenizer, size=60_000, **options)
    assert (run.data.kind, run.optimizer.kind) == ("shards", "adamw")


@pytest.mark.slow
def test_a_config_without_weights_gets_shards_only_for_much_data(tmp_path, tokenizer, monkeypatch):
    def kinds(**options):
        text = run_file_for(str(tmp_path / "c"), model=str(tokenizer), **options)
        run = run_from_plain(tomllib.loads(text))
        return run.data.kind, run.optimizer.kind

    write_corpus(tmp_path / "c", 1)
    assert kinds() == ("examples", "muon")
    monkeypatch.setattr(corpus_module, "LARGE_BYTES", 100)
    assert kinds() == ("shards", "muon")
    assert kinds(shards=False) == ("examples", "muon")


@pytest.mark.slow
def test_bad_input_is_named(tmp_path, tokenizer):
    corpus = write_corpus(tmp_path / "c", 1)
    with pytest.raises(ConfigError, match=r"no column 'body'.*--column NAME"):
        new_run(corpus, tokenizer, column="body")
    with pytest.raises(ConfigError, match=r"tokenizer\.json"):
        new_run(corpus, corpus)
    with pytest.raises(ConfigError, match="has no training shards"):
        new_run(tmp_path / "nothing", tokenizer, shards=True)
    with pytest.raises(ConfigError, match="too small"):
        new_run(corpus, tokenizer, context=8192)


@pytest.mark.slow
def test_shards_take_a_split_and_an_encoding_and_omissions_are_named(tmp_path, tokenizer, capsys):
    corpus = write_corpus(tmp_path / "c", 1)
    for name in ("extra-0.json", "extra-1.json"):
        (corpus / name).write_text("[" + '{"text": "Grüße"}, ' * 300 + "{}]", "cp1252")
    _, run = new_run(corpus, tokenizer, split="extra", encoding="cp1252", shards=True)
    said = capsys.readouterr().err
    assert re.search(r"not in the training split.*part-0", said)
    assert re.search(r"a copy of another.*extra-1", said)
    text = open_text(replace(run, data=replace(run.data, shard_list="")))
    assert text.store.text_path(0).read_text() == "Grüße\0" * 300


@pytest.mark.slow
def test_the_first_validation_rows_are_of_all_sources(tmp_path, tokenizer):
    for letter in "XZ":
        write_shard(tmp_path / "c" / letter / "0.jsonl", [letter * 200] * 40)
    first, second = open_text(new_run(tmp_path / "c", tokenizer)[1]).validation_rows(2)
    assert first[9] != second[9]


@pytest.mark.slow
def test_a_sample_survives_a_broken_download_and_is_kept(tmp_path, tokenizer, serve, monkeypatch):
    def recover(seconds):
        hub.is_down = not hub.is_down  # the second attempt gets a 503
        hub.bytes_left = 1 << 40

    hub = serve(write_corpus(tmp_path / "c", 1))
    hub.bytes_left = 100
    clock = SimpleNamespace(sleep=recover, monotonic=lambda: 0.0)
    monkeypatch.setattr("murmura.swarm.inputs.hub.client.time", clock)
    with pytest.raises(ConfigError, match="no column 'body'"):
        new_run(NAME, tokenizer, column="body")
    _, run = new_run(NAME, tokenizer)
    transfers = mock.Mock(config=NodeConfig(), data_place="")
    sources = shard_exchange(transfers, run.data).sources
    cache = Cache(tmp_path / "cache", 10**8)
    Store(stored_list(run.data, tmp_path), sources, cache, column="text").fetch(0, ())
    assert len(hub.downloads) == 2
    assert not list(sources.sample.iterdir())

"""What `murmura new --mode moe` writes and refuses."""

import re
from dataclasses import replace

import pytest
from safetensors.torch import load_file, save_file

from murmura.moe.planning.info import check_data
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.conflicts import ConflictError, refuse_conflicts
from murmura.node.errors import ConfigError
from murmura.protocols.schema import SchemaError
from testkit.moe.huggingface.runs import new_run, published_run
from testkit.swarm.huggingface.families import write_family


def test_without_a_model_it_writes_the_byte_model(tmp_path):
    run = new_run(tmp_path, "--moe", 4, "--members", 2)
    assert not run.model.has_tokenizer
    assert (run.table.grid, run.table.nodes_to_start) == ((4,), 2)
    assert "matches the run" in check_data(run, "")


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"size": 10**6}, "requires --moe N"),
        ({"model": "m", "moe": 4}, "--moe requires --size"),
        ({"model": "m", "rank": 4}, "excludes --lora"),
        ({"model": "m", "stages": 2}, "has no stages"),
        ({"model": "m", "memory": (1, 2)}, "has no stages"),
        ({"own_data": True}, "sends activations"),
    ],
)
def test_options_that_cannot_work_are_refused(options, reason):
    with pytest.raises(ConflictError, match=reason):
        refuse_conflicts(Choices(mode="moe", **options).with_implied())


@pytest.mark.slow
def test_models_that_cannot_work_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="is of type 'llama'"):
        new_run(tmp_path, "--model", write_family("smollm2", tmp_path / "dense"))
    with pytest.raises(ConfigError, match="some layers of this model have none"):
        published_run(tmp_path, mlp_only_layers=[0])
    run = published_run(tmp_path)
    with pytest.raises(SchemaError, match="must be 2 for this model"):
        replace(run, table=replace(run.table, k=3))
    file = tmp_path / "model" / "model.safetensors"
    lost = "model.layers.1.mlp.experts.2.up_proj.weight"
    save_file({name: t.clone() for name, t in load_file(file).items() if name != lost}, file)
    with pytest.raises(ConfigError, match=re.escape(lost)):
        new_run(tmp_path, "--model", file.parent)


@pytest.mark.slow
def test_a_model_beyond_one_machine_waits_for_enough_members(tmp_path):
    tokenizer = write_family("smollm2", tmp_path / "tokenizer")
    options = ("--size", "1B", "--moe", 16, "--tokenizer", tokenizer, "--memory", "8GB")
    run = new_run(tmp_path, *options)
    assert run.table.microbatches == 2
    assert run.table.nodes_to_start * 8e9 > 16 * run.model.parameters
    with pytest.raises(ConfigError, match="has room for"):
        new_run(tmp_path, *options, "--members", 2)


@pytest.mark.slow
@pytest.mark.parametrize(("upload", "kind"), [((), "int8"), (("--upload", "20Mbit"), "int4")])
def test_a_new_mixture_gets_four_bit_rows_for_a_stated_link(tmp_path, upload, kind):
    tokenizer = write_family("smollm2", tmp_path / "tokenizer")
    options = ("--size", "150M", "--moe", 16, "--tokenizer", tokenizer, "--members", 3)
    options += ("--gpu", "4090", "--context", 64, "--batch", 24)
    assert new_run(tmp_path, *options, *upload).table.activations == kind

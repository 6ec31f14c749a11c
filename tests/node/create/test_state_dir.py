"""`murmura new --state-dir` keeps keys and created files with the node that will use them."""

import tomllib
from pathlib import Path

import pytest

from murmura.node.commands.cli.entry import run as cli
from murmura.node.machine.host.identity import Identity
from murmura.node.stored.amendments.keys import default_key
from tests.node.create.recorded import fixed_machine, write_inputs


def created(folder, capsys, arguments):
    with fixed_machine(write_inputs(folder)):
        assert cli(["new", *arguments.split(), "--state-dir", "chosen"]) == 0
    return tomllib.loads(capsys.readouterr().out)


def test_the_run_is_owned_by_the_keys_in_that_directory(tmp_path, capsys):
    assert created(tmp_path, capsys, "letters.txt --guests")["security"] == {
        "owner_key": str(default_key(tmp_path / "chosen").peer_id),
        "owner": str(Identity.load_or_create(tmp_path / "chosen/identity.key").peer_id),
    }


@pytest.mark.slow
def test_a_new_model_and_its_shard_list_are_stored_there(tmp_path, capsys):
    run = created(tmp_path, capsys, "corpus --size 1M --tokenizer base")
    for place in (run["model"]["folder"], run["data"]["shard_list"]):
        assert Path(place).is_relative_to(tmp_path / "chosen")
    assert not (tmp_path / "state/created").exists()

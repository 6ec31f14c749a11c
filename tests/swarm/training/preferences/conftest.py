import pytest

from testkit.swarm.data.corpus.runs import pairs, write_rows
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.peft_adapters import write_adapters


@pytest.fixture(scope="package")
def base(tmp_path_factory):
    return write_family("smollm2", tmp_path_factory.mktemp("pairs") / "base", num_hidden_layers=3)


@pytest.fixture(scope="package")
def adapters(base):
    return write_adapters(base.with_name("adapters"), base)


@pytest.fixture(scope="package")
def data(base):
    return write_rows(base.with_name("pairs.jsonl"), pairs(12))


@pytest.fixture(autouse=True)
def state_dir(tmp_path, monkeypatch):
    monkeypatch.setenv("MURMURA_STATE_DIR", str(tmp_path / "state"))
    return tmp_path / "state"

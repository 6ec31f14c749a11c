import random

import pytest

from tests.swarm.inputs.data.shards.conftest import serve as serve


class Clock:
    """Stands in for the module `time`, and advances only by sleeping."""

    def __init__(self):
        self.pauses_s = []
        self.sleep = self.pauses_s.append

    def monotonic(self):
        return sum(self.pauses_s)


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    for module in ("swarm.inputs.hub.client", "node.machine.lifecycle.hub_limits"):
        monkeypatch.setattr(f"murmura.{module}.time", clock)
    return clock


@pytest.fixture
def weights():
    return random.Random(0).randbytes(3_000_000)


@pytest.fixture
def hub(tmp_path, serve, weights):
    (source := tmp_path / "source").mkdir()
    (source / "model.safetensors").write_bytes(weights)
    for name in ("config.json", "tokenizer.json", "modeling.py"):
        (source / name).write_text("{}")
    return serve(source, kind="model")

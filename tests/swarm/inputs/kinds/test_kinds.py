"""The registries of kinds, and how a mode opens data."""

from __future__ import annotations

import dataclasses
import subprocess
import sys
import threading
from types import SimpleNamespace
from typing import get_args

import pytest
import trio

from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.run import (
    ByteTransformerSpec,
    DataSpec,
    HuggingFaceSpec,
    ModelSpec,
    RunSpec,
    ScriptExpertsSpec,
    TextSpec,
)
from murmura.protocols.run.data import DataSettings
from murmura.protocols.schema import SchemaError
from murmura.swarm.inputs.data.errors import DataError, TooLargeError
from murmura.swarm.inputs.data.legacy.sampler import TokenStream
from murmura.swarm.inputs.kinds.data.base import DataKind
from murmura.swarm.inputs.kinds.data.registry import DATA_KINDS, data_kind
from murmura.swarm.inputs.kinds.models.registry import MODEL_KINDS
from murmura.swarm.mode import RunContext
from murmura.swarm.mode_info import NodeOptions
from murmura.swarm.training.learner.task import task_of


@dataclasses.dataclass(frozen=True)
class CountingSpec(DataSettings):
    is_text = True

    kind: str = "counting"


class CountingKind(DataKind):
    def open(self, run, reading):
        return TokenStream(bytes(range(256)) * 8, TextSpec(pattern="", sha256=""))


def run_on(data):
    model = ByteTransformerSpec(layers=1, width=8, heads=2, context=8)
    return RunSpec(name="kinds", mode="gossip", table=GossipSpec(), data=data, model=model)


def context_of(run, **options):
    unused = dict.fromkeys(field.name for field in dataclasses.fields(RunContext))
    disk = SimpleNamespace(with_room=lambda attempt: attempt())
    used = {"run": run, "options": NodeOptions(**options), "checkpoints": disk}
    return RunContext(**unused | used)


def test_every_kind_of_the_run_file_has_an_implementation():
    assert set(DATA_KINDS) == set(get_args(DataSpec))
    assert set(MODEL_KINDS) == set(get_args(ModelSpec))


def test_a_new_data_kind_needs_only_its_settings_and_implementation(monkeypatch):
    monkeypatch.setitem(DATA_KINDS, CountingSpec, CountingKind)
    run = run_on(CountingSpec())
    task = task_of(run, trio.run(context_of(run).open_data))
    batch = task.batches(0, salt=b"")(0)
    assert (batch.y == batch.x + 1).all()
    assert task.loss(task.build(0), batch).isfinite()


def test_every_mode_reads_text_within_the_memory_limit(tmp_path):
    (tmp_path / "text").write_text("word " * 1000)
    spec = TextSpec(pattern="elsewhere", sha256="")
    run = run_on(dataclasses.replace(spec, sha256=data_kind(spec).survey(str(tmp_path))))
    assert len(trio.run(context_of(run, data=str(tmp_path)).open_data).tokens) > 5000
    with pytest.raises(TooLargeError):
        trio.run(context_of(run, data=str(tmp_path), memory_max_bytes=8000).open_data)


def test_a_stopping_node_does_not_wait_for_its_data(monkeypatch):
    scope = trio.CancelScope()
    stopped = threading.Event()
    read = threading.Event()

    class SlowKind(DataKind):
        def open(self, run, reading):
            trio.from_thread.run_sync(scope.cancel)
            stopped.wait(30)
            read.set()

    async def open_until_stopped():
        with scope:
            await context_of(run_on(CountingSpec())).open_data()

    monkeypatch.setitem(DATA_KINDS, CountingSpec, SlowKind)
    trio.run(open_until_stopped)
    assert not read.is_set()
    stopped.set()


def test_code_for_one_kind_refuses_another():
    model = ByteTransformerSpec()
    assert model.require(ByteTransformerSpec) is model
    with pytest.raises(TypeError, match="expected a HuggingFaceSpec"):
        model.require(HuggingFaceSpec)
    with pytest.raises(DataError, match="the reason"):
        model.require(HuggingFaceSpec, DataError("the reason"))


def test_a_whole_model_run_refuses_the_experts_of_scripts():
    experts = ScriptExpertsSpec(kind="script-experts", width=8, layers={"layer": (2,)})
    with pytest.raises(SchemaError, match="'script-experts' cannot learn from 'text'"):
        dataclasses.replace(run_on(TextSpec(pattern="text", sha256="")), model=experts)


def test_the_kinds_load_without_torch():
    program = (
        "import sys, murmura.swarm.inputs.kinds.models.registry\n"
        "assert 'numpy' not in sys.modules\n"
        "import murmura.swarm.inputs.kinds.opening\n"
        "assert not {'torch', 'transformers'} & set(sys.modules)\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True)

"""An auditor's verdicts on real stages, which it loads one layer at a time."""

import threading
from dataclasses import replace
from unittest import mock

import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import save_file

from murmura.node.commands.cli.commands.new import command
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.pipeline.audits.messages import Subject, Trace
from murmura.swarm.inputs.huggingface.meta import meta_parameters
from murmura.swarm.pipeline.audits import verdict as verdicts
from murmura.swarm.pipeline.audits.replay import StageReplay
from murmura.swarm.pipeline.audits.traces import Evidence
from murmura.swarm.pipeline.audits.verdict import verdict_untrusted
from murmura.swarm.pipeline.planning import forecast
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.pipeline.transfer.boundary import Boundary
from murmura.swarm.pipeline.transfer.shapes import input_spec
from murmura.swarm.runtime.tensors.wire import to_wire
from murmura.swarm.training.learner.batch import tensors_of
from testkit.attacks.stages import BFLOAT16, FAULTS, SOUND, injected
from testkit.protocols.pipeline.copies import ME
from testkit.swarm.export.gguf.exports import write_mixture
from testkit.swarm.huggingface.families import write_family
from testkit.world.inputs import write_faq, write_text

OPTIONS = {
    "adapters": "text.txt --model dense --lora 4 --context 32",
    "rehearsal": "faq.jsonl --model dense --lora 4 --teach facts",
    "four bits": "text.txt --model dense --lora 4 --base-bits 4 --context 32",
    "mixture": "text.txt --model mixture --lora 4 --context 32",
    "all weights": "text.txt --model dense --all-weights --context 32",
}


class Pipeline:
    """Three stages of two layers, after a few steps."""

    def __init__(self, run, folder):
        self.run = run
        self.boundary = Boundary(run, None)
        self.stages = [HostedStage(run, stage) for stage in range(3)]
        self._folder = folder
        data = load_dataset(run)
        for step in range(3):
            batches = [tensors_of(data.training_batch(step, index)) for index in range(4)]
            self._batch = max(batches, key=lambda batch: batch[0].numel())  # one that rehearses
            self.evidence(SOUND)
            for stage in self.stages:
                stage.apply(stage.gradient(), rate=3e-3)
        for stage in self.stages:
            save_file({k: t.clone() for k, t in stage.state().items()}, folder / str(stage.stage))

    def evidence(self, fault):
        """Return the traces of one microbatch, with the same fault in all stages."""
        tokens, targets = self._batch
        first, middle, last = self.stages
        received = self.boundary.as_received
        sound_x = received(first.forward(tokens))
        sound_y = received(middle.forward(sound_x))
        grad_y = last.loss(sound_y, targets, count=False).grad_x
        grad_x = middle.backward(sound_x, received(grad_y), count=False)
        inputs = tokens, first.forward(tokens), middle.forward(sound_x)
        with injected(lambda: fault):
            return list(map(self._trace, self.stages, inputs, (grad_x, grad_y, targets)))

    def _trace(self, stage, x, feedback):
        def encoded(tensor):
            if tensor is None:
                return ()
            return self.boundary._encode(tensor) if tensor.ndim == 3 else (to_wire(tensor),)

        inputs = [self.boundary.as_received(t) if t.ndim == 3 else t for t in (x, feedback)]
        tensors = {"input": x, "feedback": feedback, "output": None}
        if stage.is_last:
            tensors["gradient"] = stage.loss(*inputs, count=True).grad_x
        else:
            tensors["output"] = stage.forward(inputs[0])
            tensors["gradient"] = stage.backward(*inputs, count=True)
        tensors["sample"] = stage.sample
        length = x.size(1) if self.run.has_examples else 0
        subject = Subject(0, 3, stage.stage, ME)
        trace = Trace(subject=subject, microbatch=0, length=length, roots=(), digests=())
        return Evidence(trace, {slot: encoded(tensor) for slot, tensor in tensors.items()})

    def verdict(self, evidence):
        stage = evidence.trace.subject.stage
        groups = forecast.layer_groups(self.run, stage, 1 << 30)
        assert len(groups) == 2
        replay = StageReplay(self.run, groups, self._folder / str(stage))
        return verdict_untrusted(replay, self.boundary, evidence)


@pytest.fixture
def pipeline(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(forecast, "_GROUP_BYTES_MAX", 0)
    torch.manual_seed(0)
    write_family("smollm2", tmp_path / "dense", num_hidden_layers=6, hidden_size=64)
    if request.param == "mixture":
        write_mixture(tmp_path / "mixture", num_hidden_layers=6, num_experts=6)
    write_text(tmp_path / "text.txt", 0, paragraphs=50)
    write_faq(tmp_path / "faq.jsonl", 0, 0)
    made = CliRunner().invoke(command, f"{OPTIONS[request.param]} --stages 3 --batch 4 --no-owner")
    assert "Audits: " in made.stderr, made.output
    (tmp_path / "run.toml").write_text(made.stdout)
    run = read_run_file(tmp_path / "run.toml")
    assert bool(run.training.rehearsal) == (request.param == "rehearsal")
    code = "int4" if request.param == "four bits" else "int8"
    table = replace(run.table, layers=(2, 2, 2), activations=code)
    return Pipeline(replace(run, table=table), tmp_path)


@pytest.mark.parametrize("pipeline", ["adapters"], indirect=True)
def test_the_first_stage_is_judged_by_the_gradient_of_its_parameters(pipeline):
    sound = pipeline.evidence(SOUND)[0]
    assert pipeline.verdict(sound) == "passed"
    assert pipeline.verdict(pipeline.evidence(FAULTS["negated gradient"])[0]) == "failed"
    for slot in "input", "output", "feedback", "sample":
        with pytest.raises(RemoteProtocolError):
            pipeline.verdict(replace(sound, tensors=sound.tensors | {slot: ()}))
    assert forecast.layer_groups(pipeline.run, 0, memory_bytes=1000) == []


@pytest.mark.parametrize("pipeline", ["adapters"], indirect=True)
def test_a_code_that_distorts_a_gradient_accuses_no_honest_host(pipeline, monkeypatch):
    encode = pipeline.boundary._encode
    sound = pipeline.evidence(SOUND)[-1]
    spec = input_spec(pipeline.run, 2, 1, sound.trace.length)
    gradient = pipeline.boundary.unpack_untrusted(sound.tensors["gradient"], spec, "gradient")
    monkeypatch.setattr(pipeline.boundary, "_encode", lambda tensor: encode(0.71 * tensor))
    for factor, expected in ((0.7, "unclear"), (0.6, "failed")):
        sent = sound.tensors | {"gradient": encode(factor * gradient)}
        assert pipeline.verdict(replace(sound, tensors=sent)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("pipeline", OPTIONS, indirect=True)
def test_faults_fail_and_another_precision_does_not(pipeline):
    def verdicts(fault):
        return list(map(pipeline.verdict, pipeline.evidence(fault)))

    assert verdicts(SOUND) == ["passed"] * 3
    assert "failed" not in verdicts(BFLOAT16)
    for name, fault in FAULTS.items():
        if pipeline.run.model.lora or name != "ignored adapters":
            assert verdicts(fault) == ["failed"] * 3, name


def test_other_threads_build_real_parameters_while_an_audit_loads_its_layers():
    built = []
    with meta_parameters():
        other = threading.Thread(target=lambda: built.append(torch.nn.Linear(2, 2)))
        other.start()
        other.join()
        built.append(torch.nn.Linear(2, 2))
    assert [layer.weight.is_meta for layer in built] == [False, True]


@pytest.mark.parametrize("pipeline", ["adapters"], indirect=True)
def test_rounding_excuses_only_a_host_whose_parameter_gradient_shows_it(pipeline):
    evidence = pipeline.evidence(SOUND)[2]

    def verdict(errors, rounding):
        with mock.patch.object(verdicts, "_deviations", side_effect=[errors, *[rounding] * 3]):
            return pipeline.verdict(evidence)

    assert verdict([0.0, 0.33, 0.0], rounding=[0.0, 0.24, 0.11]) == "failed"
    assert verdict([0.0, 0.33, 0.05], rounding=[0.0, 0.24, 0.11]) == "unclear"
    assert verdict([0.0, 0.33, 0.0], rounding=[0.0, 0.24, 0.0]) == "unclear"

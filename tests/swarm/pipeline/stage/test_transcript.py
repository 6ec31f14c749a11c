"""What a host keeps for an audit."""

from contextlib import closing

import pytest

from murmura.protocols.frames import TensorSpec
from murmura.protocols.pipeline.calls import WorkCall
from murmura.swarm.pipeline.stage.transcript import Transcript, named_tensors
from murmura.swarm.runtime.calls import WireTensor


def encoded(data):
    return (WireTensor(TensorSpec("uint8", (len(data),)), memoryview(data)),)


def add(transcript, step, kind, *received):
    call = WorkCall(
        kind=kind, step=step, microbatch=0, stage=1, count=True, generation=0, attempt=0
    )
    tensors = named_tensors(list(map(encoded, received)), encoded(kind.encode()), encoded(b"s"))
    transcript.add(call, tensors)


@pytest.mark.parametrize("memory_bytes", [1, 1000])
def test_only_the_chosen_step_is_kept_as_it_was_counted(tmp_path, memory_bytes):
    with closing(Transcript(memory_bytes, tmp_path)) as transcript:
        transcript.chosen = 2
        for step in 1, 2, 3, 4:
            add(transcript, step, "forward", b"x")
            add(transcript, step, "backward", b"x", b"dy")
            add(transcript, step, "forward", b"late")
        _, tensors = transcript.read(2, 1, 0)
        assert b" ".join(t[0].data for t in tensors.values()) == b"x forward dy backward s"
        transcript.chosen = 3
        assert transcript.read(3, 1, 0) is None


def test_a_host_has_no_trace_of_passes_with_different_inputs(tmp_path):
    with closing(Transcript(1000, tmp_path)) as transcript:
        transcript.chosen = 1
        add(transcript, 1, "forward", b"x")
        add(transcript, 1, "backward", b"other", b"dy")
        assert transcript.read(1, 1, 0) is None


def test_a_trainer_cannot_fill_the_disk_with_repeated_calls(tmp_path):
    with closing(Transcript(1, tmp_path)) as transcript:
        for _ in range(100):
            add(transcript, 1, "forward", bytes(1000))
        assert transcript._steps[1, 1]._file.tell() < 10_000


def test_an_unwritable_disk_costs_only_the_trace(tmp_path):
    with closing(Transcript(1, tmp_path / "missing")) as transcript:
        transcript.chosen = 1
        add(transcript, 1, "loss", b"x", b"targets")
        assert transcript.read(1, 1, 0) is None

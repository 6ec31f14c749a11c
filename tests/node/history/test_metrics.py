"""The metrics file and TensorBoard output across restarts, crashes and rewinds."""

import json
import math
from itertools import pairwise

import pytest

from murmura.node.stored.history import output, timeline
from murmura.node.stored.history.event_file import EventFile
from murmura.node.stored.history.metrics_file import MetricsFile
from murmura.node.stored.history.sampling import Observation, observe
from murmura.protocols.learning.validation import Validation
from murmura.swarm.mode import Progress


def train(folder, steps, *, loss=2.0, files=(), **seen):
    """One life of a node; return what the next one reads."""
    file = MetricsFile(folder)
    records, outputs = file.read(), [output.Output(each) for each in (file, *files)]
    for step in steps:
        progress = Progress(in_run=True, step=step, loss=loss)
        new = observe(records, Observation(progress=progress, time=1.0, at_s=step, **seen))
        for each in outputs:
            each.write(new, records)
    return file.read()


def curve(series):
    return [(record.step, record.loss) for record in series]


@pytest.mark.parametrize("damage", [b'{"kind":"train","st', b"\0\xff\0", b"[]\n", b'{"step":-1}\n'])
def test_a_damaged_last_line_costs_no_other_record(tmp_path, damage):
    train(tmp_path, [1, 2, 2])
    path = MetricsFile(tmp_path).path
    path.write_bytes(path.read_bytes() + damage)
    train(tmp_path, [3, 4])
    assert [json.loads(line)["step"] for line in path.read_text().splitlines()] == [1, 2, 3, 4]


def test_repeated_steps_are_replaced_only_once_they_are_trained_again(tmp_path):
    train(tmp_path, [1, 5, 9])
    assert len(train(tmp_path, [0], loss=None).train) == 3
    assert curve(train(tmp_path, [4], loss=1.0).train) == [(1, 2.0), (4, 1.0)]


def test_a_member_that_missed_a_rewind_drops_the_discarded_steps(tmp_path):
    train(tmp_path, [1, 5, 9], validations=[Validation(0, 5.0), Validation(8, 3.0)])
    applied = [{"number": 1, "step": 4, "summary": "rewind"}]
    for step in (20, 21):
        found = train(tmp_path, [step], phase=1, first_step=4, amendments=applied)
    assert [record.step for record in found.train] == [1, 20, 21]
    assert curve(found.validation) == [(0, 5.0)]
    assert [(record.step, record.summary) for record in found.amendments] == [(4, "rewind")]


def test_a_diverged_loss_is_left_out(tmp_path):
    assert curve(train(tmp_path, [1], loss=math.nan).train) == [(1, None)]


def test_a_long_run_is_thinned_evenly_and_keeps_its_best_loss(tmp_path, monkeypatch):
    monkeypatch.setattr(timeline, "SERIES_MAX", 64)
    monkeypatch.setattr(output, "APPENDS_MAX", 64)
    train(tmp_path, range(7))
    train(tmp_path, [7], loss=0.5)
    steps = [record.step for record in train(tmp_path, range(8, 1000)).train]
    assert {0, 7, 999} <= set(steps)
    assert max(b - a for a, b in pairwise(steps)) < 100
    assert len(MetricsFile(tmp_path).path.read_text().splitlines()) <= 128


def test_a_failed_write_is_reported_and_made_up_for(tmp_path):
    file, records = MetricsFile(tmp_path / "absent"), train(tmp_path, [1, 2])
    writer = output.Output(file)
    writer.write(records.train, records)
    assert "absent" in writer.problem
    file.path.parent.mkdir()
    writer.write([], records)
    assert writer.problem is None
    assert file.read().train == records.train


@pytest.mark.slow
def test_tensorboard_reads_the_whole_run_without_rewound_steps(tmp_path):
    module = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    train(tmp_path, [1, 2], validations=[Validation(0, 5.0)])
    train(tmp_path, [3, 9, 5, 6], loss=1.5, files=[EventFile(tmp_path / "events")])
    events = module.EventAccumulator(str(tmp_path / "events")).Reload()
    losses = [(event.step, event.value) for event in events.Scalars("loss/train")]
    assert losses == [(1, 2.0), (2, 2.0), (3, 1.5), (5, 1.5), (6, 1.5)]
    assert [(event.step, event.value) for event in events.Scalars("loss/validation")] == [(0, 5.0)]

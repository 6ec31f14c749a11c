"""The rules of a run in which each member has its own data, and one member's training."""

import hashlib
import itertools
import math
from types import SimpleNamespace

import msgpack
import pytest
import torch

from murmura.node.commands.cli.entry import run as cli
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import RunID
from murmura.protocols.owner.amendments.amendment import Phase
from murmura.protocols.run import (
    ExamplesSpec,
    TrainingSpec,
    run_from_canonical_bytes_untrusted,
    run_from_plain,
)
from murmura.protocols.run.quota import Quota
from murmura.protocols.schema import SchemaError
from murmura.swarm.inputs.data.corpus.own import record_validation
from murmura.swarm.inputs.data.corpus.split import keys_digest
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.model import Correction
from murmura.swarm.training.learner.personal import personalize
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder

RUN = {"name": "own", "mode": "collective", "data": {"kind": "own"}}
MODEL = {"layers": 1, "width": 8, "heads": 1, "context": 16}


@pytest.fixture
def text(tmp_path):
    (tmp_path / "text.txt").write_text(" ".join(map(str, range(500))))
    return tmp_path / "text.txt"


def learner_of(text, **data):
    tables = {"model": MODEL, "optimizer": {"kind": "sgd", "lr": 0.1, "warmup_steps": 1}}
    run = run_from_plain(RUN | tables | {"data": {"kind": "own", "pattern": str(text), **data}})
    task = open_task(run)
    return run, Learner(run, task, task.batches(0, salt=b""), seed=0)


@pytest.mark.parametrize("sequences", [1, 7, 100, 266, 10**6])
def test_a_quota_spreads_a_limited_number_of_passes_over_the_run(sequences):
    quota = Quota(TrainingSpec(steps=100, batch=8), sequences, 3.0)
    batches = [quota.positions(step) for step in range(100)]
    assert [at for batch in batches for at in batch] == list(range(min(800, 3 * sequences)))
    assert max(map(len, batches)) - min(map(len, batches)) <= 1
    assert quota.weight**2 == pytest.approx(max(100, quota.samples) / 800)


def test_a_small_founder_is_not_overtrained_by_the_minimum_length(text):
    quota = open_task(new(text, own_data=True)).quota
    assert quota.samples == 10 * quota.sequences < quota.training.steps


def test_fedprox_adds_the_gradient_of_its_penalty(text):
    results = []
    for mu in (0.0, 0.5):
        _, learner = learner_of(text, fedprox=mu)
        learner.train_batch(Correction(anchor=learner.flat.detach() + 2.0))
        results.append(learner.flat.detach())
    torch.testing.assert_close(results[1], results[0] + 0.1 * 0.5 * 2.0)


def test_a_correction_may_also_be_set_as_attributes(text):
    _, expected = learner_of(text, fedprox=0.5)
    _, learner = learner_of(text, fedprox=0.5)
    learner.anchor = learner.flat.detach() + 2.0
    learner.adjust_gradient = torch.neg_
    expected.train_batch(Correction(anchor=learner.anchor, adjust_gradient=torch.neg_))
    learner.train_batch()
    torch.testing.assert_close(learner.flat, expected.flat)


def test_adapting_stops_early_and_never_returns_a_worse_model(text, tmp_path, monkeypatch):
    losses = itertools.chain([2.0], itertools.cycle([2.1, math.nan, math.inf]))
    monkeypatch.setattr(Learner, "evaluate", lambda _: SimpleNamespace(loss=next(losses)))
    run, learner = learner_of(text, passes_max=100)
    shared, seen = learner.hosted.parameters(), []
    personal = personalize(run, shared, tmp_path, evaluated=seen.append)
    assert (personal.best.step, len(seen)) == (0, 7)
    torch.testing.assert_close(dict(personal.parameters), shared, rtol=0, atol=0)


@pytest.mark.parametrize(
    "tables",
    [
        {"mode": "pipeline"},
        {"mode": "moe"},
        {"security": {"verify": True}},
        {"collective": {"recipe": "pretraining"}},
        {"training": {"passes": 2}},
    ],
)
def test_what_needs_common_data_is_refused(tables):
    with pytest.raises(SchemaError, match="own data"):
        run_from_plain(RUN | tables)


@pytest.mark.parametrize(
    "flags", ["--own-data --model m --stages 2", "--own-data --validation 0", "--fedprox 1"]
)
def test_new_refuses_conflicting_options(text, capsys, flags):
    assert cli(["new", str(text), *flags.split()]) == 2
    assert "--own-data" in capsys.readouterr().err


def test_neither_a_peer_nor_the_owner_can_choose_a_members_data():
    raw = msgpack.packb(RUN | {"data": {"kind": "own", "pattern": "diary"}})
    with pytest.raises(RemoteProtocolError, match="must not name a local path"):
        run_from_canonical_bytes_untrusted(raw, RunID(hashlib.sha256(raw).digest()))
    phase = Phase(steps=9, lr=0.1, step=0, data=ExamplesSpec(kind="examples", sha256="0" * 64))
    with pytest.raises(SchemaError, match="cannot replace"):
        phase.applied_to(run_from_plain(RUN))


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([{"body": "text"}], "`murmura run --data PATH --column NAME`"),
        (faq(5), "takes only documents"),
        ([{"text": "short"}], "too little data"),
    ],
)
def test_unusable_data_is_explained(tmp_path, rows, message):
    with pytest.raises(DataError, match=message):
        learner_of(write_rows(tmp_path / "rows.jsonl", rows))


def test_an_ordinary_run_points_a_member_with_other_text_to_the_option(text):
    run = new(text)
    text.write_text("something else")
    with pytest.raises(DataError, match="--own-data"):
        open_task(run)


def test_corrected_capitals_change_the_validation_data_but_an_upgrade_does_not(tmp_path):
    def write(answer):
        rows = [{"question": f"Door {n}?", "answer": answer} for n in range(20)]
        return write_rows(tmp_path / "faq.jsonl", rows)

    run = new(write("sesame"), make_folder(tmp_path / "model"), own_data=True, teach="skill")
    corpus = open_task(run).text
    (tmp_path / "own-validation").write_bytes(keys_digest(corpus.validation))
    assert not record_validation(corpus, tmp_path)
    write("Sesame")
    assert record_validation(open_task(run).text, tmp_path)

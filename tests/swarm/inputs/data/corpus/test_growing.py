"""Data that changes during a run: by an amendment, or because it is a member's own."""

from dataclasses import replace

import pytest

from murmura.node.errors import ConfigError
from murmura.node.stored.amendments.drafting import Drafter, Request
from murmura.node.stored.amendments.store import Store
from murmura.protocols.run.security import SecuritySpec
from murmura.swarm.inputs.kinds.opening import open_text
from testkit.fakes.signer import SeededSigner
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder

OWNER = SeededSigner(1).peer_id


def splits(run, data, folder):
    corpus = open_text(run, path=str(data), kept_in=folder)
    return [{tuple(corpus.read(s)) for s in part} for part in (corpus.training, corpus.validation)]


def amended(run, data, folder, **options):
    store = Store(folder, run)
    drafter = Drafter(
        store=store, chain=store.newest(), daemon=None, me=OWNER, members=frozenset(), say=print
    )
    return drafter.draft(Request(data=str(data), rewind=0, **options)).phase.applied_to(run)


def write_document(path, numbers):
    path.parent.mkdir(exist_ok=True)
    path.write_text(" ".join(map(str, numbers)))


@pytest.mark.parametrize("own", [False, True], ids=["amended", "own"])
@pytest.mark.parametrize("tuned", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_added_data_moves_no_sequence_between_the_splits(tmp_path, tuned, own):
    data = tmp_path / "data"
    write_document(data / "b.txt", range(8000))
    if tuned:
        write_rows(data / "faq.jsonl", faq(100))
    run = new(data, make_folder(tmp_path / "model") if tuned else "", own_data=own)
    run = replace(run, security=SecuritySpec(owner_key=str(OWNER)))
    before = splits(run, data, tmp_path)
    write_document(data / "a.txt", range(10_000, 30_000))
    if tuned:
        write_rows(data / "faq.jsonl", faq(300)[::-1])
    after = splits(run if own else amended(run, data, tmp_path), data, tmp_path)
    for old, grown in zip(before, after, strict=True):
        assert set() < old < grown
    assert not after[0] & after[1]
    assert len(list(tmp_path.glob("tokens-*"))) == (0 if own else 1)


def test_an_amendment_does_not_leave_out_most_of_its_data_unless_told_to(tmp_path):
    data = tmp_path / "faq.jsonl"
    write_rows(data, faq(100))
    run = new(data, make_folder(tmp_path / "model"))
    run = replace(run, security=SecuritySpec(owner_key=str(OWNER)))
    rows = faq(300)
    write_rows(data, rows[:120] + [row | {"answer": ""} for row in rows[120:]])
    with pytest.raises(ConfigError, match=r"(?s)180 of 300 rows left out.*--partial-data"):
        amended(run, data, tmp_path)
    assert amended(run, data, tmp_path, partial_data=True).data != run.data


def test_a_run_without_the_key_keeps_its_id_and_its_sampling(tmp_path):
    data = tmp_path / "data"
    write_document(data / "b.txt", range(8000))
    run = new(data)
    run = replace(
        run, data=replace(run.data, split=None), security=SecuritySpec(owner_key=str(OWNER))
    )
    assert b"\xa5split" not in run.canonical_bytes()
    write_document(data / "a.txt", range(100))
    assert amended(run, data, tmp_path).data.split is None


@pytest.mark.slow
@pytest.mark.parametrize("was_cut", [False, True])
def test_the_context_grows_for_a_longer_row_unless_it_has_cut_rows_before(tmp_path, was_cut):
    data = tmp_path / "faq.jsonl"
    model = make_folder(tmp_path / "model")
    rows = [{"question": f"Door {n}?", "answer": "It is open."} for n in range(6)]
    write_rows(data, rows)
    run = new(data, model)
    if was_cut:
        run = new(data, model, context=run.model.context - 2)
    run = replace(run, security=SecuritySpec(owner_key=str(OWNER)))
    splits(run, data, tmp_path)
    write_rows(data, [*rows, {"question": "Door 7?", "answer": "It is open. Go in."}])
    whole = new(data, model).model.context
    assert whole > run.model.context
    assert amended(run, data, tmp_path).model.context == (run.model.context if was_cut else whole)

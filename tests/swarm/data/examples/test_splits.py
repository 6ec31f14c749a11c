"""Which files of a directory are read, and for what."""

import pytest

from murmura.swarm.data.errors import DataError
from tests.swarm.data.examples.helpers import CARD, QA, jsonl, read, write


@pytest.mark.parametrize(
    ("training", "validation", "left_out"),
    [
        (["train.jsonl"], ["test.jsonl"], ["all.jsonl", "README.md", "load.py"]),
        (["train/0.json"], ["Dev/0.json"], ["test/0.json", "dataset_info.json"]),
        (["faq.jsonl"], ["faq_test.jsonl"], ["LICENSE"]),
        (["train_sft-00000-of-00001-ab.json"], ["test_sft-00000-of-00001-cd.json"], []),
        (["wiki.train.raw"], ["wiki.valid.raw"], ["wiki.test.raw"]),
        (["train.json", "a.txt", "b.txt", "c.txt"], ["test.json"], []),
        (["train.py", "test.py", "test_foo.py", "test/a.py"], [], []),
        (["train.txt", "driving test.txt"], [], []),
        (["letter.txt", "test.txt", "blood_test.jsonl", "latest.jsonl"], [], []),
    ],
)
def test_splits_by_name(tmp_path, training, validation, left_out):
    for name in training + validation + left_out:
        write(tmp_path / name, jsonl(QA) if ".json" in name else "Ahoy")
    records, report = read(tmp_path)
    found = {record.source.partition(",")[0]: record.validation for record in records}
    assert found == dict.fromkeys(training, False) | dict.fromkeys(validation, True)
    assert all(name in report for name in left_out)


def test_a_test_file_is_trained_on_only_by_name(tmp_path):
    (record,), _ = read(write(tmp_path / "test.jsonl", jsonl(QA)))
    assert not record.validation
    with pytest.raises(DataError, match="no training split"):
        read(tmp_path)


def test_subsets_of_a_card(tmp_path):
    write(tmp_path / "README.md", CARD.replace("\n", "\r\n"))
    for name in ("en/a-0.jsonl", "no/c.jsonl"):
        write(tmp_path / name, jsonl(QA))
    assert [r.source for r in read(tmp_path, subset="no")[0]] == ["no/c.jsonl, line 1"]
    with pytest.raises(DataError, match="several subsets: choose one of en, no"):
        read(tmp_path)
    with pytest.raises(DataError, match=r"lists en/b\.jsonl"):
        read(tmp_path, subset="en")


def test_an_unreadable_file_is_fatal_only_in_a_split(tmp_path):
    write(tmp_path / "letter.txt", "Ahoy")
    write(tmp_path / "photo.png", bytes(100))
    assert "Warning: most of the data is left out" in read(tmp_path)[1]
    write(tmp_path / "train.jsonl", "{")
    with pytest.raises(DataError, match=r"train\.jsonl"):
        read(tmp_path)

"""Which files of a directory are read, and for what."""

import pytest

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.kinds.opening import text_mismatch
from testkit.swarm.data.examples.helpers import CARD, QA, jsonl, read, write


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
        (["faq_train/a.jsonl"], ["faq_test/b.jsonl"], []),
        (["faq train.jsonl"], ["FAQ Test.jsonl"], ["faq.jsonl"]),
        (["sft_train.jsonl"], ["test.jsonl"], ["all.jsonl"]),
        (["dog_training.json", "driving_test.json", "prices.json"], [], []),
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


def uses(place, **options):
    return {r.source.partition(".")[0]: r.validation for r in read(place, **options)[0]}


@pytest.mark.parametrize("has_card", [True, False])
def test_a_split_can_be_chosen(tmp_path, has_card):
    names = ("train_sft", "train_gen", "test_sft", "test_gen", "synthetic")
    for name in names:
        write(tmp_path / f"{name}-0.jsonl", jsonl(QA))
    if has_card:
        files = ", ".join(f"{name}: {name}-*" for name in names)
        write(tmp_path / "README.md", f"---\nconfigs:\n- data_files: {{{files}}}\n---")
        assert "train_sft, train_gen are merged" in read(tmp_path)[1]
    assert uses(tmp_path, train_split="train_sft") == {"train_sft-0": False, "test_sft-0": True}
    assert uses(tmp_path, train_split="synthetic") == {
        "synthetic-0": False,
        "test_sft-0": True,
        "test_gen-0": True,
    }
    assert uses(tmp_path, train_split="all") == {f"{name}-0": False for name in names}
    with pytest.raises(DataError, match="split 'train_'"):
        read(tmp_path, train_split="train_")


def test_a_column_assigns_rows_to_splits(tmp_path):
    rows = jsonl(*(QA | {"Split": name} for name in ("train", "test", "dev", "banana")))
    for name, options, expected in [
        ("faq.jsonl", {}, [False, True, True, False]),
        ("faq.jsonl", {"train_split": "all"}, [False] * 4),
        ("test.jsonl", {}, [False] * 4),
    ]:
        assert [r.validation for r in read(write(tmp_path / name, rows), **options)[0]] == expected


def test_only_the_field_of_a_card_is_read(tmp_path):
    write(tmp_path / "README.md", "---\nconfigs:\n- field: good\n---")
    write(tmp_path / "faq.json", jsonl({"good": [QA], "bad": [QA, QA]}))
    records, report = read(tmp_path)
    assert len(records) == 1
    assert "'bad' in faq.json is not the card's field" in report


def test_a_run_file_beside_its_data_is_not_data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "letters.txt", "The apples are ripe, and the geese fly south.\n" * 40)
    write(tmp_path / "settings.toml", "[data]\n")
    run_file = write(tmp_path / "run.toml", "")
    run_file.write_text(run_file_for("."))
    assert text_mismatch(read_run_file(run_file).data) == ""
    assert uses(tmp_path).keys() == {"letters", "settings"}

"""Ordinary tables become their task."""

import csv
from dataclasses import replace

import pytest

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.examples import reading_options
from murmura.node.commands.create.task import with_task
from murmura.node.commands.evaluation.labels import label_scores
from murmura.node.commands.evaluation.report import report_lines
from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.run.own_files import with_own_files
from murmura.protocols.run.data import ColumnsSpec
from murmura.protocols.schema import encode_for_peers
from murmura.swarm.inputs.data.examples.reading import read_records
from murmura.swarm.inputs.data.examples.report import DatasetReport
from testkit.swarm.data.corpus.runs import new, write_rows
from testkit.swarm.huggingface.folders import make_folder

TEXT, OTHER, ASKED = "The parcel # came late.", "Delivery # was slow.", "What about parcel #?"
LONG = "A long account of parcel #. " * 25
METADATA = {"id": "#", "url": "https://example.org/#", "date": "1 May 202# at noon", "author": "A"}


def filled(value, n):
    if isinstance(value, dict):
        return {key: filled(each, n) for key, each in value.items()}
    if isinstance(value, tuple):
        return value[n % len(value)]
    return value.replace("#", str(n)) if isinstance(value, str) else value


def read(folder, row, suffix=".jsonl", *, has_weights=True, **options):
    """Return the texts of the first example, and the warnings."""
    rows = [filled(METADATA | row, n) for n in range(8)]
    path = write_rows(folder / f"table{suffix}", rows)
    if suffix == ".csv":
        with path.open("w", newline="", encoding="utf-8-sig") as file:
            csv.writer(file, delimiter=";").writerows([rows[0], *map(dict.values, rows)])
    said, choices = [], Choices(**options)
    data = reading_options(str(path), choices)
    data, _ = with_task(data, choices, said.append, has_weights=has_weights)
    first, *others = (record.example for record in read_records(str(path), data, DatasetReport()))
    assert len(others) == 7
    texts = [m.content for m in first.messages] if hasattr(first, "messages") else [first.text]
    return [text.replace("0", "#").strip() for text in texts], said


@pytest.mark.parametrize("suffix", [".jsonl", ".csv"])
@pytest.mark.parametrize(
    ("row", "texts"),
    [
        ({"text": TEXT}, [TEXT]),
        ({"title": OTHER, "text": TEXT, "source": ("web", "mail")}, [TEXT]),
        ({"text": TEXT, "label": ("false", "true")}, [TEXT, "false"]),
        ({"Text": TEXT, "label": (1, 2), "label_text": ("bad", "good")}, [TEXT, "bad"]),
        ({"text": TEXT, "category": "delay"}, [TEXT, "delay"]),
        ({"premise": TEXT, "hypothesis": OTHER, "label": (1, 2)}, [f"{TEXT}\n\n{OTHER}", "1"]),
        ({"title": ASKED, "document": TEXT, "summary": OTHER}, [TEXT, OTHER]),
        ({"English": TEXT, "German": OTHER}, [TEXT, OTHER]),
        ({"source": TEXT, "target": OTHER}, [TEXT, OTHER]),
        (
            {"question": ASKED, "A": "x", "B": "y", "C": "", "answer": "b"},
            [f"{ASKED}\n\nA. x\nB. y", "B"],
        ),
        (
            {"sentence": TEXT, "option1": "x", "option2": "y", "answer": ("1", "2")},
            [f"{TEXT}\n\nx\ny", "x"],
        ),
        ({"Body": TEXT, "Question": ASKED, "Answer": "7"}, [f"{TEXT}\n\n{ASKED}", "7"]),
        (
            {"article": TEXT, "question": ASKED, "options": ["x", "y"], "answer": "A"},
            [f"{TEXT}\n\n{ASKED}\n\nA. x\nB. y", "A"],
        ),
        ({"instruction": ASKED, "output": TEXT, "text": f"Task: {ASKED} {TEXT}"}, [ASKED, TEXT]),
        ({"question": ASKED, "answer": TEXT, "answer_html": f"<p>{TEXT}</p>"}, [ASKED, TEXT]),
        ({"q": ASKED, "a": TEXT, "explanation": LONG}, [ASKED, TEXT]),
    ],
)
def test_a_clear_task_needs_no_question(tmp_path, row, texts, suffix):
    assert read(tmp_path, row, suffix, confirm=pytest.fail) == (texts, [])


def test_a_translation_object_is_read_in_either_direction(tmp_path):
    row = {"translation": {"de": TEXT, "en": OTHER}}
    assert read(tmp_path, row) == ([TEXT, OTHER], [])
    reverse = {"prompt_column": ("translation.en",), "answer_column": "translation.de"}
    assert read(tmp_path, row, **reverse) == ([OTHER, TEXT], [])


@pytest.mark.parametrize(
    ("row", "options"),
    [
        ({"text": LONG, "category": "news"}, "--prompt-column=text --answer-column=category"),
        ({"text": TEXT, "my desk": ("a", "b")}, "--answer-column='my desk'"),
        ({"question": ASKED, "answer": "7", "case": LONG}, "--prompt-column=case"),
    ],
)
def test_a_doubtful_task_is_asked_about_or_else_refused(tmp_path, row, options):
    with pytest.raises(ConfigError, match=f"{options}.* confirms that"):
        read(tmp_path, row)
    usual, said = read(tmp_path, row, confirm=lambda _: False)
    assert not said
    chosen, said = read(tmp_path, row, confirm=lambda _: True)
    assert (len(chosen), said) == (2, [])
    assert chosen != usual


def test_a_table_without_a_usual_reading_is_refused_with_the_likely_options(tmp_path):
    with pytest.raises(ConfigError, match="--prompt-column=before --answer-column=after"):
        read(tmp_path, {"before": TEXT, "after": OTHER})


def test_labels_need_a_pretrained_model_and_can_be_declined(tmp_path):
    row = {"text": TEXT, "label": "bad"}
    texts, (warning,) = read(tmp_path, row, has_weights=False)
    assert "--model MODEL" in warning
    assert read(tmp_path, row, column="text") == (texts, []) == ([TEXT], [])


@pytest.mark.slow
def test_a_member_keeps_the_task_of_its_own_table(tmp_path):
    rows = [filled({"text": TEXT, "label": ("bad", "good")}, n) for n in range(30)]
    path = write_rows(tmp_path / "table.jsonl", rows)
    run = new(path, make_folder(tmp_path / "model"), own_data=True)
    assert run.data.columns.answer == "label"
    received = replace(run, data=replace(run.data, pattern="", columns=None))
    for encoding in ("cp1252", "cp1252", ""):
        config = NodeConfig(data=str(path), encoding=encoding)
        assert with_own_files(received, config, tmp_path).data.columns == run.data.columns


def test_the_options_stay_out_of_other_runs_hashes():
    assert "choices" not in encode_for_peers(ColumnsSpec())
    assert "choices" in encode_for_peers(replace(ColumnsSpec(), choices=("A", "B")))


def test_eval_compares_the_accuracy_with_the_majority_class():
    rows = [
        {"split": "held_out", "expected": expected, "answer": answer, "right": expected == answer}
        for expected, answer in zip("xxxxxxyy", "xxxxx\x1bxx", strict=True)
    ]
    score = {"asked": 8, "rows": 8, "right": 5, "right_before": None, "undecided": 0}
    result = {"run": "", "answers": {"held_out": score}, "text": {}, "rows": []}
    _, accuracy, commonest, other = report_lines(result | {"labels": label_scores(rows)})
    assert accuracy == 'Accuracy on held-out rows: 62.5%; always answering "x" gives 75.0%'
    assert commonest == '  "y" taken for "x": 2 rows'
    assert "\x1b" not in other
    assert not label_scores([row | {"expected": str(n)} for n, row in enumerate(rows)])


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": ASKED, "chosen": TEXT, "rejcted": OTHER},
        {"prompt": ASKED, "response": TEXT, "helpfulness": (0, 4)},
        {"post": ASKED, "first": TEXT, "second": OTHER, "score_A": (3, 9), "labels": (0, 1)},
    ],
)
def test_preferences_that_are_not_pairs_are_refused(tmp_path, row):
    with pytest.raises(ConfigError, match="suggests preferences"):
        read(tmp_path, row)
    assert not read(tmp_path, row, teach="skill")[1]

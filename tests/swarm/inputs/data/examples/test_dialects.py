"""Tables as pandas, `datasets`, LLaMA-Factory and spreadsheets write them."""

import csv
import datetime as dt
import hashlib
import json

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.protocols.run.data import ExamplesSpec
from murmura.swarm.inputs.data.corpus.source import run_records
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.dialects import standardized
from murmura.swarm.inputs.data.examples.layout import Layout
from murmura.swarm.inputs.data.examples.row import Row
from murmura.swarm.inputs.data.number_formats import formatted
from murmura.swarm.inputs.kinds.opening import text_mismatch
from testkit.swarm.data.examples.helpers import QA, jsonl, read, sketches, write

QUICK = settings(max_examples=50, derandomize=True, deadline=None)
CHOICES = ["bell", "saddle", "wheel"]


def parts(*texts, key="text", kind="text"):
    return [{"type": kind, key: text} for text in texts]


def chat(*contents, **last):
    roles = ("user", "assistant") * len(contents)
    messages = [
        {"role": role, "content": each} for role, each in zip(roles, contents, strict=False)
    ]
    return [*messages[:-1], messages[-1] | last]


def write_csv(path, rows):
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)
    return path


@pytest.mark.parametrize(
    "table",
    [
        {"question": {"0": "Q", "1": "R"}, "answer": {"0": "A", "1": "B"}},
        {"question": ["Q", "R"], "answer": ["A", "B"]},
        {"question": ["Q", "R"], "answer": ["A", "B"], "version": 2},
        {"question": {"0": "Q", "1": "R", "2": "S"}, "answer": {"0": "A", "1": "B"}, "version": 2},
        {"0": QA, "1": {"question": "R", "answer": "B"}},
        {"columns": ["question", "answer"], "index": [0, 1], "data": [["Q", "A"], ["R", "B"]]},
        {"messages": {"0": chat("Q", "A"), "1": chat("R", "B")}},
    ],
)
def test_an_object_of_columns_is_a_table(tmp_path, table):
    assert sketches(write(tmp_path / "a.json", json.dumps(table))) == ["u:Q [A]", "u:R [B]"]


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"prompt": chat("Q"), "completion": chat("Q", "A")[1:]}, "u:Q [A]"),
        ({"messages": chat(parts("Q", key="value"), parts("A", key="value"))}, "u:Q [A]"),
        ({"messages": chat(parts("Q", "R"), "A")}, "u:Q\nR [A]"),
        ({"prompt": parts("Q", "R"), "completion": parts("A")}, "u:Q\nR [A]"),
        ({"system": parts("S"), **QA}, "s:S u:Q [A]"),
        (
            {"messages": chat("Q", "No", loss_weight=0.0) + chat("R", "A", loss_weight=1.0)},
            "u:Q a:No u:R [A]",
        ),
    ],
)
def test_content_parts_and_weights(tmp_path, row, expected):
    assert sketches(write(tmp_path / "a.json", jsonl(row))) == [expected]


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('{"question": {"0": "Q"}, "answer": {"0": "A"},}', "not valid JSON"),
        (json.dumps(dict.fromkeys(("train", "test"), QA)), "has no column"),
    ],
)
def test_other_objects_of_objects_are_refused(tmp_path, text, problem):
    with pytest.raises(DataError, match=problem):
        read(write(tmp_path / "a.json", text))


def test_reasoning_and_calls_as_parts(tmp_path):
    call = parts('{"name": "clock", "arguments": {}}', key="value", kind="tool_call")
    row = {"messages": chat("Q", parts("R", key="value", kind="reasoning") + call)}
    (record,), _ = read(write(tmp_path / "a.jsonl", jsonl(row)))
    answer = record.example.messages[-1]
    assert (answer.reasoning, answer.tool_calls[0].name, answer.content) == ("R", "clock", "")


@pytest.mark.parametrize("form", ["jsonl", "json in csv", "numpy in csv"])
@pytest.mark.parametrize(
    ("answers", "expected"),
    [([1, 2], ["saddle", "wheel"]), ([1.0, 3.0], ["bell", "wheel"]), ([0, 9], ["bell", "9"])],
)
def test_the_numbering_of_choices_is_decided_per_file(tmp_path, form, answers, expected):
    cell = {"jsonl": CHOICES, "json in csv": json.dumps(CHOICES), "numpy in csv": np.array(CHOICES)}
    rows = [{"question": "Q", "choices": cell[form], "answer": answer} for answer in answers]
    path = (
        write(tmp_path / "a.jsonl", jsonl(*rows))
        if form == "jsonl"
        else write_csv(tmp_path / "a.csv", rows)
    )
    assert sketches(path) == [f"u:Q\n\nbell\nsaddle\nwheel [{each}]" for each in expected]


def test_an_answer_among_numeric_choices_means_itself(tmp_path):
    rows = [{"question": "Q", "choices": '["2", "1", "7"]', "answer": n} for n in (1, 2)]
    assert [text[-3:] for text in sketches(write_csv(tmp_path / "a.csv", rows))] == ["[1]", "[2]"]


def test_two_numberings_in_one_file_are_refused(tmp_path):
    rows = ({"question": "Q", "choices": CHOICES, "answer": answer} for answer in (0, 1, 3))
    with pytest.raises(DataError, match="zero-based indices as answers, except in line 3"):
        read(write(tmp_path / "a.jsonl", jsonl(*rows)))


@QUICK
@given(st.lists(st.text("a1 ,'\"\\\n[]{})é") | st.just("array("), min_size=1, max_size=5))
def test_printed_arrays_are_parsed(texts):
    nested = np.array([{"role": "user", "content": "Q", "tags": np.array(texts, dtype=object)}] * 2)
    row = Row({"c": str(np.array(texts, dtype=object)), "m": str(nested)}, "")
    cells = standardized(row, Layout(choices="c", messages="m")).cells
    assert cells == {"c": texts, "m": [{"role": "user", "content": "Q", "tags": texts}] * 2}


@pytest.mark.parametrize(
    ("value", "code", "expected"),
    [
        (0.15, "0%", "15%"),
        (1067, "00000", "01067"),
        (4.5, '"$"#,##0.00', "$4.50"),
        (1234.565, "#,##0.00\\ [$€-407]", "1,234.57 €"),
        (-2, "0.0#_);[Red](0.0#)", "(2.0)"),
        (-2, '0" %"', "-2 %"),
        (dt.time(9), "h:mm", "9:00"),
        (dt.time(0, 5), "hh:mm:ss AM/PM", "12:05:00 AM"),
        *((1500, code, None) for code in ("General", "0.00E+00", "# ?/?", "0,", "[>9]0", "@")),
        (True, "0", None),
    ],
)
def test_number_formats(value, code, expected):
    assert formatted(value, code) == expected


@QUICK
@given(st.floats() | st.integers() | st.times(), st.text('0#,.%"\\$[];_ h:m', max_size=12))
def test_no_number_format_raises(value, code):
    assert isinstance(formatted(value, code), str | None)


def test_a_spreadsheet_is_read_as_it_is_shown(tmp_path):
    book = pytest.importorskip("openpyxl").Workbook()
    book.active.append(["question", "answer"])
    book.active.append(["Q", 0.15])
    book.active["B2"].number_format = "0%"
    book.save(tmp_path / "a.xlsx")
    assert sketches(tmp_path / "a.xlsx") == ["u:Q [15%]"]


def test_a_run_from_the_first_reader_keeps_its_examples(tmp_path):
    write(tmp_path / "faq_test/a.jsonl", jsonl({"messages": chat(parts("Q", "R"), "A")}))
    write(tmp_path / "faq_train/a.json", json.dumps({"question": ["Q", "R"], "answer": ["A", "B"]}))
    lines = (
        json.dumps({"messages": chat(question, "A")}, sort_keys=True, separators=(",", ":")) + "\n"
        for question in ("QR", "Q\n\nR")
    )
    digest = hashlib.sha256("".join(lines).encode()).hexdigest()
    spec = ExamplesSpec(kind="examples", sha256=digest, pattern=str(tmp_path))
    assert [r.example.messages[0].content for r in run_records(spec)] == ["QR", "Q\n\nR"]
    assert text_mismatch(spec) == ""
    write(tmp_path / "more.txt", "Ahoy")
    assert "is not what this run trains on" in text_mismatch(spec)

"""The same content gives the same examples in every format, and damage is located."""

import csv
import gzip
import io
import json
from collections import Counter
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.protocols.run.data import ColumnsSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples import json_scanner, passages
from murmura.swarm.inputs.data.examples.grids import csv_rows
from murmura.swarm.inputs.data.examples.json_rows import json_rows
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.examples.shapes import table_shape
from testkit.swarm.data.examples.helpers import QA, jsonl, read, sketches, write
from testkit.swarm.data.samples import docx

CSV = 'question,answer\nQ,"é\nb"\nQ,A\n'
ROWS = [QA | {"answer": "é\nb"}, QA]
EXPECTED = ["u:Q [é\nb]", "u:Q [A]"]
LAYOUTS = Layouts("", ColumnsSpec())
SAVED = {
    "bom.csv": CSV.replace("\n", "\r\n").encode("utf-8-sig"),
    "wide.txt": CSV.replace(",", "\t").encode("utf-16"),
    "legacy.csv": CSV.encode("cp1252"),
    "titled.csv": "sep=;\nFerries;\n\n" + CSV.replace(",", ";") + ";\n\n",
    "spaced.csv": CSV.replace(",", ", ").replace("question", "QUESTIONS"),
    "packed.jsonl.gz": gzip.compress(jsonl(*ROWS).encode()),
    "lines.json": jsonl(*ROWS).encode("utf-16"),
    "list.jsonl": json.dumps(ROWS, indent=2),
    "wrapped.json": json.dumps({"version": 1, "tags": ["x"], "faq": ROWS}),
}


@pytest.mark.parametrize("name", SAVED)
def test_files_as_people_save_them(tmp_path, name):
    assert sketches(write(tmp_path / name, SAVED[name]), encoding="cp1252") == EXPECTED


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("a.csv", CSV + "Q,A,B\n", "3 cells in line 5"),
        ("a.csv", CSV + 'Q,"A\nQ,A\n', "quote in line 5"),
        ("a.csv", CSV.encode("cp1252"), "not UTF-8.*line 2"),
        ("a.csv", "id,body\n1,a,b\n", r"it has id, body\."),
        ("a.csv", "question,answer\n", "has no text"),
        ("a.jsonl", jsonl(QA, QA)[:-3], "line 2 is truncated"),
        ("a.json", json.dumps(ROWS)[:-1], "line 1 is truncated"),
        ("a.csv.gz", gzip.compress(CSV.encode(), mtime=0)[:-9], "truncated"),
        ("a.parquet", "version https://git-lfs.github.com/spec/v1", "LFS pointer"),
    ],
)
def test_errors_give_file_and_cause(tmp_path, name, content, cause):
    with pytest.raises(DataError, match=f"{name} .*{cause}"):
        read(write(tmp_path / name, content))


def test_unescaped_quotes_in_tsv(tmp_path):
    path = write(tmp_path / "a.tsv", 'q\ta\nQ\t"Full" it says\nQ\t"A"\n')
    assert sketches(path) == ['u:Q ["Full" it says]', "u:Q [A]"]


def test_parquet_padding_is_removed(tmp_path):
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    calls = [{"name": "f", "arguments": {key: 1}} for key in "xy"]
    row = {
        "messages": [{"role": "user", "content": "Q"}, {"role": "assistant", "tool_calls": calls}]
    }
    parquet.write_table(pa.Table.from_pylist([row]), tmp_path / "a.parquet")
    write(tmp_path / "b.jsonl", jsonl(row))
    (first, second), _ = read(tmp_path)
    assert first.example == second.example


def test_workbook_beside_a_document(tmp_path):
    book = pytest.importorskip("openpyxl").Workbook()
    for row in (["Ferries"], [], ["Question", "Answer"], ["Q", 7.0]):
        book.active.append(row)
    sheet = book.create_sheet("Dev")
    sheet.append(list(QA))
    sheet.append(["Q", "A"])
    book.save(tmp_path / "a.xlsx")
    write(tmp_path / "b.docx", docx("<w:p><w:r><w:t>Ahoy</w:t></w:r></w:p>"))
    (first, second, letter), _ = read(tmp_path)
    assert (first.example.messages[1].content, first.source) == ("7", "a.xlsx, sheet Sheet, row 4")
    assert (first.validation, second.validation, letter.example.text) == (False, True, "Ahoy")


def test_a_long_document_is_complete(tmp_path):
    text = "The ferry leaves.\n" * (1 << 20) + "End"
    parts = sketches(write(tmp_path / "a.txt", text))
    assert sum(map(len, parts)) == len(text)
    assert all(part.endswith("\n") for part in parts[:-1])


@settings(max_examples=50)
@given(st.lists(st.text("ab \n")))
def test_passages_do_not_depend_on_block_boundaries(pieces):
    with patch.object(passages, "PASSAGE_MAX", 4):
        found = list(passages.passages_of(pieces))
        assert found == list(passages.passages_of(["".join(pieces)]))
    assert "".join(p.text for p in found) == "".join(pieces).rstrip()
    assert all(0 < len(p.text) <= 4 and p.continues == (p is not found[-1]) for p in found)


@settings(max_examples=50)
@given(st.lists(st.text('a"\\]}\n😀', max_size=8) | st.integers(), min_size=1), st.integers(1, 40))
def test_json_round_trip_with_small_buffers(values, block):
    rows = [{"text": value} for value in values] * 10
    with patch.multiple(json_scanner, _BLOCK=block, LINE_MAX=200):
        for text in (
            jsonl(*rows),
            json.dumps(rows),
            json.dumps({"n": 1e-9, "data": rows}, indent=1),
        ):
            assert [row.cells for row in json_rows(io.StringIO(text), LAYOUTS)] == rows


@settings(max_examples=50)
@given(
    st.lists(st.text('a,;|\t"\n ').map(lambda text: text.strip() or "x")), st.sampled_from(",;|\t")
)
def test_csv_round_trip(cells, delimiter):
    rows, stream = [[cell, cell] for cell in cells], io.StringIO()
    csv.writer(stream, delimiter=delimiter).writerows([list(QA), *rows])
    stream.seek(0)
    found = csv_rows(stream, table_shape(stream, LAYOUTS), Counter())
    assert [list(row.cells.values()) for row in found] == rows


def test_a_value_that_is_a_known_column_name_is_not_the_header(tmp_path):
    file = write(tmp_path / "posts.csv", "id,type,body\n1,link,One\n2,text,Two\n3,link,Three\n")
    with pytest.raises(DataError, match="it has id, type, body"):
        read(file)
    assert sketches(file, column="body") == ["One", "Two", "Three"]
    assert sketches(write(file, "Posts\nid,text\n1,One\n")) == ["One"]

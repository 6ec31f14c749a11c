"""The text of files as people have them: the same text however it is saved, and a cause for what gives none."""

from __future__ import annotations

import codecs
import contextlib
import gzip
import json
import os
import unicodedata
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.protocols.run import DocumentsSpec
from murmura.swarm.inputs.data import tables
from murmura.swarm.inputs.data.errors import DataError, DataMismatchError
from murmura.swarm.inputs.data.legacy.documents import Documents, read_documents
from murmura.swarm.inputs.data.legacy.text import read_run_text
from murmura.swarm.inputs.data.places import is_within
from testkit.swarm.data.samples import docx, pdf

MB = 1 << 20
LETTER = "Liebe Anna,\nGrüße aus Köln.\n"


def read(place: Path, **options: str) -> Documents:
    return read_documents(str(place), bytes_max=MB, **options)


def causes(found: Documents) -> dict[str, str]:
    return {item.name: item.cause for item in found.left_out}


@pytest.mark.parametrize(
    ("name", "raw"),
    [
        ("a.txt", codecs.BOM_UTF8 + LETTER.encode()),
        ("a.txt", LETTER.replace("\n", "\r\n").encode()),
        ("a.txt", LETTER.replace("\n", "\r").encode()),
        ("a.txt", LETTER.encode("utf-16")),
        ("a.txt", codecs.BOM_UTF16_BE + LETTER.encode("utf-16-be")),
        ("a.txt", LETTER.encode("utf-16-le")),
        ("a.txt", LETTER.encode("utf-32")),
        ("a.txt.gz", gzip.compress(LETTER.encode())),
        ("without an ending", gzip.compress(LETTER.replace("\n", "\r\n").encode("utf-16"))),
        ("a.txt", LETTER.encode("cp1252")),
        ("a.txt", LETTER.strip().encode()),
        ("a.txt", (LETTER + "\n \r\n").encode()),
    ],
)
def test_a_letter_is_the_same_text_however_it_was_saved(
    tmp_path: Path, name: str, raw: bytes
) -> None:
    (tmp_path / name).write_bytes(raw)
    assert read(tmp_path, encoding="cp1252").data == LETTER.strip().encode() + b"\0"


def test_a_code_page_is_never_guessed_but_shown_to_choose_from(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("Guten Tag")
    (tmp_path / "b.txt").write_bytes(LETTER.encode("cp1252"))
    cause = causes(read(tmp_path))["b.txt"]
    assert "--encoding" in cause
    assert "'Grüße' in cp1252" in cause
    assert "'GrьЯe' in cp1251" in cause
    (tmp_path / "c.txt").write_bytes(b"\x81\x8d")
    assert causes(read(tmp_path, encoding="cp1252")) == {"c.txt": "is neither UTF-8 nor cp1252"}


def test_what_systems_and_editors_leave_in_a_folder_changes_nothing(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("Guten Tag")
    before = read(tmp_path)
    for name in ("desktop.ini", "Thumbs.db", ".DS_Store", "~$a.docx", "a.txt~", ".~lock.a.odt#"):
        (tmp_path / name).write_text("something")
    (tmp_path / "__MACOSX").mkdir()
    (tmp_path / "__MACOSX" / "a.txt").write_text("something")
    assert read(tmp_path) == before


def test_the_order_is_that_of_names_however_a_system_writes_them(tmp_path: Path) -> None:
    texts = []
    for form in ("NFC", "NFD"):
        folder = tmp_path / form
        folder.mkdir()
        for name in ("Zoe", "Ève", "Eve", "ete"):
            (folder / unicodedata.normalize(form, f"{name}.txt")).write_text(name)
        texts.append(read(folder))
    assert texts[0] == texts[1]
    assert texts[0].data == "Eve\0Zoe\0ete\0Ève\0".encode()


def test_a_folder_may_be_called_like_a_pattern(tmp_path: Path) -> None:
    folder = tmp_path / "Letters [2024]"
    (folder / "old?").mkdir(parents=True)
    for name in ("a.txt", "old?/b*.txt"):
        (folder / name).write_text(name)
    (tmp_path / "Letters 2").write_text("other")
    assert read(folder).data == b"a.txt\0old?/b*.txt\0"
    assert read(folder / "old?" / "b*.txt").data == b"old?/b*.txt\0"
    assert read(tmp_path / "Letters ?").data == b"other\0"
    assert is_within(f"{folder.parent}/*.txt", [str(folder)]) is False


def test_text_past_the_bound_is_neither_used_nor_hashed(tmp_path: Path) -> None:
    for name in "abc":
        (tmp_path / name).write_text(name * 1000)
    found = read_documents(str(tmp_path), bytes_max=1500)
    assert found.data == b"a" * 1000 + b"\0" + b"b" * 499
    assert found.unused == 1
    (tmp_path / "c").write_text("changed")
    assert read_documents(str(tmp_path), bytes_max=1500).sha256 == found.sha256


@pytest.mark.process
@pytest.mark.guard
def test_word_documents_are_read_with_their_changes_accepted(tmp_path: Path) -> None:
    body = (
        "<w:p><w:r><w:t>Ein</w:t><w:tab/><w:t>Brief &amp; mehr</w:t></w:r></w:p>"
        "<w:p><w:del><w:r><w:delText>weg</w:delText></w:r></w:del>"
        "<w:moveFrom><w:r><w:t>woanders</w:t></w:r></w:moveFrom><w:r><w:t>Ende</w:t></w:r></w:p>"
    )
    (tmp_path / "a.docx").write_bytes(docx(body))
    assert read(tmp_path).data == b"Ein\tBrief & mehr\nEnde\0"


@pytest.mark.process
@pytest.mark.guard
def test_a_web_page_is_read_as_a_browser_shows_it(tmp_path: Path) -> None:
    pytest.importorskip("selectolax")
    page = (
        "<html><head><title>no</title><meta charset=iso-8859-1></head><body><h1>Gr\xfc\xdfe</h1><p>One\r\n  sentence"
        "<script>no</script> of <b>two</b> lines.<br>Two<pre>a\n  b</pre><table><tr><td>1<td>2</table>"
    )
    (tmp_path / "a.html").write_bytes(page.encode("latin-1"))
    assert read(tmp_path).data.decode() == "Grüße\nOne sentence of two lines.\nTwo\na\n  b\n1\t2\0"


@pytest.mark.process
@pytest.mark.guard
def test_the_text_of_a_pdf_is_read_and_one_without_any_says_so(tmp_path: Path) -> None:
    pytest.importorskip("pypdf")
    (tmp_path / "a.pdf").write_bytes(pdf("A page"))
    (tmp_path / "b.pdf").write_bytes(pdf(""))
    (tmp_path / "c.pdf").write_bytes(b"%PDF-1.4 and then nothing")
    found = read(tmp_path)
    assert found.data == b"A page\0"
    assert "only scanned pages" in causes(found)["b.pdf"]
    assert "damaged" in causes(found)["c.pdf"]


def test_each_row_of_a_table_is_a_text(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes(
        'sep=;\r\nMy letters\r\nid; Text ;x\r\n1;"one; ""two""\r\nlines";\r\n2;;\r\n3;three\r\n'.encode(
            "utf-16"
        )
    )
    (tmp_path / "b.jsonl").write_text(
        '{"text": "four", "id": 4}\n\n"five"\n{"text": null}\n{"id": 6}\n'
    )
    assert read(tmp_path).data == b'one; "two"\nlines\0three\0four\0five\0'


@pytest.mark.process
@pytest.mark.guard
def test_rows_of_parquet_are_texts_too(tmp_path: Path) -> None:
    pa = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    parquet.write_table(pa.table({"id": [1, 2, 3], "text": ["one", None, "two"]}), tmp_path / "a")
    assert read(tmp_path).data == b"one\0two\0"
    with pytest.raises(DataError, match="no text in its column 'id'"):
        read(tmp_path, column="id")


@pytest.mark.parametrize(
    ("name", "raw", "says"),
    [
        ("a.csv", b"id,body\n1,x\n", "no column 'text'; it has id, body. Select one with `murmura new PATH --column NAME"),
        ("a.csv", b"id,text\n1,one, two\n", "3 cells in line 2, and 2 columns"),
        ("a.csv", b'id,text\n1,"one\n', "is not valid CSV in line 2"),
        ("a.jsonl", b'{"body": "x"}\n', "no column 'text'"),
        ("a.jsonl", b'{"text": "x"}\n{"text": 1}\n', "no text under 'text' in line 2"),
        ("a.jsonl", b'{"text": "x"\n', "is not valid JSON in line 1"),
        ("a.jsonl", b"[" * 100_000, "is not valid JSON in line 1"),
        ("a.txt.gz", gzip.compress(os.urandom(99))[:40], "damaged or truncated"),
        ("a", gzip.compress(gzip.compress(b"x")), "compressed twice"),
        ("a", b"{\\rtf1 x}", "is RTF"),
        ("a.doc", b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1", "old Office format"),
        ("a.json", b"[]", "save it as .jsonl"),
        ("a", b"<?xml version='1.0'?><a/>", "is XML"),
        ("a.zip", b"PK\x03\x04", "unpack it first"),
        ("a.png", b"\x89PNG\r\n\x1a\n\0\0", "NUL bytes"),
        ("a", b"x" * 9000 + b"\0", "NUL bytes"),
        ("a", codecs.BOM_UTF16_LE + b"abc", "marked as UTF-16"),
        ("a.txt", b" \r\n", "has no text"),
    ],
)  # fmt: skip
def test_a_file_that_gives_no_text_is_named_with_the_cause(
    tmp_path: Path, name: str, raw: bytes, says: str
) -> None:
    (tmp_path / name).write_bytes(raw)
    with pytest.raises(DataError) as caught:
        read(tmp_path)
    assert f": {name} " in str(caught.value)
    assert says in str(caught.value)


@pytest.mark.process
@pytest.mark.guard
@pytest.mark.parametrize(
    ("name", "raw", "says"),
    [
        ("a.docx", b"PK\x03\x04 and no more", "damaged or truncated"),
        ("a.docx", docx("", name="word/styles.xml"), "is not a Word document"),
        ("a.docx", docx("<w:p>"), "is damaged"),
        ("a.docx", docx("&a;", "<!DOCTYPE a [<!ENTITY a SYSTEM 'file:///etc/passwd'>]>"), "entities"),
    ],
)  # fmt: skip
def test_a_word_document_that_is_none_is_named_with_the_cause(
    tmp_path: Path, name: str, raw: bytes, says: str
) -> None:
    test_a_file_that_gives_no_text_is_named_with_the_cause(tmp_path, name, raw, says)


def test_a_packed_file_without_end_is_left_after_a_bound(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tables, "READ_MAX", 1 << 16)
    monkeypatch.setattr(tables, "LINE_MAX", 1 << 14)
    row = json.dumps({"text": "", "other": "x" * 1000}) + "\n"
    (tmp_path / "rows.jsonl.gz").write_bytes(gzip.compress(row.encode() * 1000))
    (tmp_path / "line.jsonl.gz").write_bytes(gzip.compress(b" " * 100_000))
    (tmp_path / "text.txt.gz").write_bytes(gzip.compress(b"spaces " + b" " * 4 * MB))
    found = read(tmp_path)
    assert len(found.data) == MB
    (tmp_path / "text.txt.gz").write_text("words")
    assert "hardly any text" in causes(read(tmp_path))["rows.jsonl.gz"]
    assert "has a line of more than" in causes(read(tmp_path))["line.jsonl.gz"]


def test_a_run_reads_documents_the_way_it_names(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes("Brief\nGrüße\n".encode("cp1252"))
    sha256 = read(tmp_path, encoding="cp1252", column="brief").sha256
    chosen = {"pattern": str(tmp_path), "sha256": sha256, "encoding": "cp1252", "column": "brief"}
    spec = DocumentsSpec(kind="documents", **chosen)
    assert read_run_text(spec).data == "Grüße\0".encode()
    (tmp_path / "b.txt").write_text("more")
    (tmp_path / "c.rtf").write_text("{\\rtf1 x}")
    with pytest.raises(
        DataMismatchError, match=r"which file differs; left out here: c\.rtf is RTF"
    ):
        read_run_text(spec)


def test_documents_take_no_more_than_their_share_of_memory(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("word " * 1000)
    with pytest.raises(DataError, match="--memory-max-mb"):
        read_documents(str(tmp_path), bytes_max=MB, memory_max_bytes=8000)
    assert len(read_documents(str(tmp_path), bytes_max=MB, memory_max_bytes=40_000).data) == 5000


TEXTS = st.text(st.characters(exclude_categories=("Cs", "Cc")), min_size=1, max_size=30)


@settings(derandomize=True, max_examples=50, deadline=None)
@given(
    rows=st.lists(TEXTS.filter(str.strip), min_size=1, max_size=5),
    delimiter=st.sampled_from(",;\t"),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
)
def test_whatever_stands_in_quotes_comes_out_of_a_table(
    tmp_path_factory: pytest.TempPathFactory, rows: list[str], delimiter: str, encoding: str
) -> None:
    path = tmp_path_factory.getbasetemp() / "rows.csv"
    lines = [f'{i}{delimiter}"{row.replace(chr(34), 2 * chr(34))}"' for i, row in enumerate(rows)]
    path.write_bytes("\r\n".join([f"id{delimiter}text", *lines]).encode(encoding))
    expected = "".join(f"{row.strip()}\0" for row in rows)
    assert read(path).data.decode() == expected
    path = path.with_suffix(".jsonl")
    path.write_bytes("\n".join(json.dumps({"text": row}) for row in rows).encode(encoding))
    assert read(path).data.decode() == expected


@settings(derandomize=True, max_examples=200, deadline=None)
@given(
    start=st.sampled_from([b"", b"\x1f\x8b\x08\0", b"\xff\xfe", b"\xef\xbb\xbf", b"text,a\n", b'{"text":']),
    rest=st.binary(max_size=60),
    name=st.sampled_from(["a", "a.csv", "a.jsonl", "a.txt.gz"]),
)  # fmt: skip
def test_any_bytes_are_read_or_left_out(
    tmp_path_factory: pytest.TempPathFactory, start: bytes, rest: bytes, name: str
) -> None:
    path = tmp_path_factory.getbasetemp() / name
    path.write_bytes(start + rest)
    with contextlib.suppress(DataError):  # and nothing else
        assert read(path).data

"""The process that reads documents: what it may do, and what happens to the others when one ends it."""

from __future__ import annotations

import builtins
import signal
import sys
from pathlib import Path

import pytest

from murmura.swarm.data import parser_process, parsers
from murmura.swarm.data.errors import UnreadableError
from murmura.swarm.data.legacy.documents import read_documents
from murmura.swarm.data.parser_process import Parser, _refuse
from tests.swarm.data.samples import docx

pytestmark = [pytest.mark.process, pytest.mark.guard]


def words(count: int) -> bytes:
    return docx("<w:p><w:r><w:t>word</w:t></w:r></w:p>" * count)


def test_who_has_enough_of_one_file_can_read_the_next(tmp_path: Path) -> None:
    (tmp_path / "a.docx").write_bytes(words(100_000))
    (tmp_path / "b.docx").write_bytes(words(1))
    with Parser() as parser:
        for _ in range(2):
            pieces = parser.pieces(tmp_path / "a.docx", "docx", encoding="", column="")
            assert next(pieces).startswith("word\nword")
            pieces.close()
            (text,) = parser.pieces(tmp_path / "b.docx", "docx", encoding="", column="")
            assert text == "word\n"


@pytest.mark.parametrize(
    ("end", "says"),
    [(signal.SIGPROF, "takes more than 10 minutes"), (signal.SIGSEGV, "it is damaged")],
)
def test_a_document_that_ends_its_reader_is_named_and_the_others_are_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: signal.Signals, says: str
) -> None:
    program = f"import os, sys; sys.stdin.readline(); os.kill(os.getpid(), {int(end)})"
    monkeypatch.setattr(parser_process, "_COMMAND", (sys.executable, "-I", "-S", "-c", program))
    (tmp_path / "a.docx").write_bytes(words(1))
    (tmp_path / "b.txt").write_text("text")
    (tmp_path / "c.docx").write_bytes(words(1))
    found = read_documents(str(tmp_path), bytes_max=1000)
    assert found.data == b"text\0"
    assert [item.name for item in found.left_out] == ["a.docx", "c.docx"]
    assert says in found.left_out[0].cause


@pytest.mark.parametrize(
    ("event", "arguments"),
    [
        ("socket.connect", ()),
        ("socket.getaddrinfo", ()),
        ("subprocess.Popen", ()),
        ("os.system", ()),
        ("open", ("x", "w", 0)),
        ("open", ("x", "r+", 0)),
    ],
)
def test_a_reader_has_neither_network_nor_programs_nor_files_to_write(
    event: str, arguments: tuple[object, ...]
) -> None:
    with pytest.raises(PermissionError):
        _refuse(event, arguments)
    _refuse("open", ("x", "rb", 0))


def test_a_word_document_that_unpacks_without_end_is_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "a.docx"
    path.write_bytes(docx(f"<w:p a='{' ' * 3_000_000}'/>" + "<w:r/>" * 10_000))
    with path.open("rb") as file, pytest.raises(UnreadableError, match="its XML has no end"):
        list(parsers.read_docx(file, "", ""))
    monkeypatch.setattr(parsers, "WORD_FOR_NOTHING", 1 << 20)
    with (
        path.open("rb") as file,
        pytest.raises(UnreadableError, match="hardly any text"),
    ):
        list(parsers.read_docx(file, "", ""))
    monkeypatch.setattr(parsers, "_ARCHIVE_LIST_MAX", 10)
    with path.open("rb") as file, pytest.raises(UnreadableError, match="too many parts"):
        list(parsers.read_docx(file, "", ""))


@pytest.mark.parametrize("package", ["selectolax.lexbor", "pypdf", "pyarrow"])
def test_a_package_that_is_not_installed_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, package: str
) -> None:
    monkeypatch.setitem(sys.modules, package, None)
    form = {"selectolax.lexbor": "html", "pypdf": "pdf", "pyarrow": "parquet"}[package]
    with (
        builtins.open(__file__, "rb") as file,
        pytest.raises(UnreadableError, match=f"pip install {package.partition('.')[0]}"),
    ):
        list(parsers.READERS[form](file, "", ""))

"""The process that reads documents: what it may do, and what happens to the others when one ends it."""

from __future__ import annotations

import builtins
import signal
import sys
from pathlib import Path

import psutil
import pytest

from murmura.swarm.inputs.data import parser_process, parsers
from murmura.swarm.inputs.data.errors import ParserUnavailableError, UnreadableError
from murmura.swarm.inputs.data.legacy.documents import read_documents
from murmura.swarm.inputs.data.parser_process import Parser, _refuse
from murmura.swarm.inputs.tokenizers.process import TokenizerProcess
from testkit.swarm.data.samples import docx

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
        pytest.raises(UnreadableError, match=f"^needs {package.partition('.')[0]}, .* pip install"),
    ):
        list(parsers.READERS[form](file, "", ""))


def test_the_parsers_threads_do_not_depend_on_the_parents_environment(tmp_path, monkeypatch):
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    parquet.write_table(arrow.table({"text": ["word"]}), tmp_path / "a")

    def threads(count):
        for name in ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "ARROW_IO_THREADS"):
            monkeypatch.setenv(name, str(count))
        with Parser() as parser:
            assert list(parser.pieces(tmp_path / "a", "parquet", column="text")) == ["word\0"]
            return psutil.Process(parser._child.pid).num_threads()

    assert threads(64) == threads(1)


def test_the_tokenizers_threads_are_bounded(monkeypatch):
    tokenizers = pytest.importorskip("tokenizers")
    monkeypatch.setenv("RAYON_NUM_THREADS", "192")
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "true")
    child = TokenizerProcess(tokenizers.Tokenizer(tokenizers.models.WordLevel({"a": 0}, "a")))
    assert len(child.encode(["a"] * 100)) == 100
    assert psutil.Process(child._child.pid).num_threads() <= 10
    child.close()


@pytest.mark.parametrize(
    ("library", "says"),
    [
        ("import os; os._exit(1)", "failed on this machine"),
        ("import os; os.kill(os.getpid(), 9)", "lack of memory"),
        ("raise ImportError('failed to map segment')", "fails to load: 'failed to map"),
        ("raise OSError(5, 'Input/output error')", "Input/output error"),
    ],
)
def test_a_file_is_not_blamed_for_a_fault_of_the_machine(tmp_path, monkeypatch, library, says):
    (tmp_path / "pyarrow.py").write_text(library)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    with Parser() as parser, pytest.raises(ParserUnavailableError, match=says):
        list(parser.pieces(Path(__file__), "parquet"))


def test_only_invalid_arrow_data_is_called_damaged():
    arrow = pytest.importorskip("pyarrow")
    assert "damaged" in str(parsers.arrow_problem(arrow.ArrowInvalid()))
    assert isinstance(parsers.arrow_problem(arrow.ArrowMemoryError()), MemoryError)
    assert "not supported" in str(parsers.arrow_problem(arrow.ArrowNotImplementedError()))

"""`murmura config data` prints a section that a run file can use as it is."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from murmura.node.commands.cli.commands.config import command
from murmura.protocols.run import DocumentsSpec, TextSpec, run_from_plain
from murmura.protocols.schema import decode
from murmura.swarm.inputs.data.legacy.text import read_run_text, read_text
from murmura.swarm.inputs.kinds.opening import open_text
from testkit.swarm.data.corpus.runs import faq, new, write_rows


@pytest.mark.parametrize(
    ("flags", "shape"),
    [
        ((), TextSpec),  # as it always was, for whoever copies its hash into a run file
        (("--files",), DocumentsSpec),
        (("--kind", "documents"), DocumentsSpec),
        (("--kind", "text"), TextSpec),
    ],
)
def test_the_printed_section_names_the_text_it_was_made_from(
    tmp_path: Path, flags: tuple[str, ...], shape: type[TextSpec]
) -> None:
    (tmp_path / "a.txt").write_text("some text")
    result = CliRunner().invoke(command, ["data", f"{tmp_path}/*.txt", *flags])
    assert result.exit_code == 0
    spec = decode(shape, tomllib.loads(result.output)["data"])
    assert b"some text" in read_run_text(spec).data


@pytest.mark.parametrize(
    "contents", [b"some\r\ntext", "\ufeffsome text".encode(), b"\xff\xfeo\0k\0"]
)
def test_files_that_are_not_their_own_text_are_read_as_documents(
    tmp_path: Path, contents: bytes
) -> None:
    (tmp_path / "a.txt").write_bytes(contents)
    result = CliRunner().invoke(command, ["data", str(tmp_path)])
    assert tomllib.loads(result.output)["data"]["kind"] == "documents"


def test_the_section_for_raw_text_is_what_it_always_was(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("some text")
    result = CliRunner().invoke(command, ["data", str(tmp_path), "--kind", "text"])
    sha256 = read_text(str(tmp_path), bytes_max=1 << 20).sha256
    assert result.output == (
        f'# 1 files, 10 bytes are used\n[data]\npattern = "{tmp_path}"\nsha256 = "{sha256}"\n'
    )
    library = CliRunner().invoke(command, ["data", "{stdlib}/*.py", "--bytes-max", "2000"])
    assert list(tomllib.loads(library.output)["data"]) == ["pattern", "sha256", "bytes_max"]


def test_what_is_left_out_is_named_and_what_is_taken_can_be_compared(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("some text")
    (tmp_path / "b.txt").write_bytes(b"")
    (tmp_path / "c\nd.rtf").write_text("{\\rtf1 x}")
    result = CliRunner().invoke(command, ["data", str(tmp_path)])
    assert "# 1 file with 10 bytes of text\n" in result.output
    assert "#   b.txt has no text\n" in result.output
    assert "#   c\\nd.rtf is RTF" in result.output
    listed = CliRunner().invoke(command, ["data", str(tmp_path), "--files"]).output
    (tmp_path / "a.txt").write_text("other text")
    other = CliRunner().invoke(command, ["data", str(tmp_path), "--files"]).output
    assert [line for line in listed.split("\n") if line not in other.split("\n")][1].endswith(
        "a.txt"
    )


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        (("--encoding", "latin-9"), "--encoding: must be "),
        (("--bytes-max", "3"), "--bytes-max: must be 1024 "),
        (("--column", "body"), "has no column 'body'"),
    ],
)
def test_a_wrong_flag_is_named(tmp_path: Path, flags: tuple[str, ...], says: str) -> None:
    (tmp_path / "a.csv").write_text("id,text\n1,x\n")
    result = CliRunner().invoke(command, ["data", str(tmp_path), *flags])
    assert says in str(result.exception)


def test_a_relative_path_is_printed_as_a_service_will_find_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.txt").write_text("some text")
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(command, ["data", "a.txt"])
    assert tomllib.loads(result.output)["data"]["pattern"] == str(tmp_path / "a.txt")


@pytest.mark.parametrize("pattern", ["", "empty"])
def test_what_is_no_text_is_not_blessed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pattern: str
) -> None:
    (tmp_path / "empty").write_text("")
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(command, ["data", pattern])
    assert result.exit_code != 0
    assert "sha256" not in result.output


def test_the_kind_examples_has_the_hash_of_murmura_new_and_trains(tmp_path):
    (tmp_path / "a.txt").write_text("".join(f"{n} bottles\n\n" for n in range(3000)))
    result = CliRunner().invoke(command, ["data", str(tmp_path), "--kind", "examples"])
    run = run_from_plain({"name": "a", **tomllib.loads(result.output)})
    assert (run.data.kind, run.data.sha256) == ("examples", new(tmp_path).data.sha256)
    assert b"2999 bottles" in bytes(open_text(run).tokens)


def test_the_kind_examples_refers_conversations_to_murmura_new(tmp_path):
    rows = write_rows(tmp_path / "faq.jsonl", faq(3))
    result = CliRunner().invoke(command, ["data", str(rows), "--kind", "examples"])
    assert "murmura new PATH --model MODEL" in str(result.exception)

"""TOML as people write and save it: read, or refused with the line and what to write there."""

from __future__ import annotations

import codecs
import tomllib
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.node.errors import ConfigError
from murmura.node.machine.host.toml_file import line_of, read_toml_file
from murmura.node.machine.host.toml_mistakes import correction

TEXT = 'name = "Anna"\n[model]\nlayers = 3\n'


def read(folder: Path, raw: bytes) -> dict[str, object]:
    path = folder / "x.toml"
    path.write_bytes(raw)
    return read_toml_file(path, "the run file", bytes_max=1 << 18).data


@pytest.mark.parametrize(
    "raw",
    [
        codecs.BOM_UTF8 + TEXT.encode(),
        TEXT.encode("utf-16"),
        TEXT.encode("utf-16-le"),
        TEXT.encode("utf-16-be"),
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r").encode(),
        TEXT.replace(" = ", "\u00a0=\u00a0").encode(),
        TEXT.replace("\n", "\u200b\u2003\n").encode(),
        TEXT.replace("layers", "\u00a0\u00a0layers").encode(),
    ],
)
def test_how_a_file_was_saved_and_copied_makes_no_difference(tmp_path: Path, raw: bytes) -> None:
    assert read(tmp_path, raw) == {"name": "Anna", "model": {"layers": 3}}


def test_blanks_within_a_text_stay_what_they_are(tmp_path: Path) -> None:
    assert read(tmp_path, 'a\u00a0= "b\u00a0c"'.encode()) == {"a": "b\u00a0c"}


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("name = “Anna\u2019s run” # hers", ['name = "Anna\'s run" # hers']),
        ("a = „x“", ['a = "x"']),
        ("a = 0,05", ["a = 0.05"]),
        ("a = \u22121,5", ["a = -1.5"]),
        ("a = 1e\u20133", ["a = 1e-3"]),
        ("a = 20,000", ["a = 20000", "a = 20.000"]),
        ("a = 0,005", ["a = 0.005"]),
        ("a = 1.000,5", ["a = 1000.5"]),
        ("a = 1,000.5", ["a = 1000.5"]),
        ("a = 1,000,000", ["a = 1000000"]),
        ("a = 20 000", ["a = 20000"]),
        ("a = .5", ["a = 0.5"]),
        ("a = True", ["a = true"]),
        ("a = off # c", ["a = false # c"]),
        ("a = Anna", ['a = "Anna"']),
        ("a = {stdlib}/**/*.py", ['a = "{stdlib}/**/*.py"']),
        (r'a = "C:\Users\x"', [r"a = 'C:\Users\x'"]),
        ("a = C:\\Users", [r"a = 'C:\Users'"]),
        ("a: Anna,", ['a = "Anna"']),
        ('a "x"', ['a = "x"']),
        ('a = "x', ['a = "x"']),
        ("a = 4;", ["a = 4"]),
        ("a = 4 // c", ["a = 4 # c"]),
        ("[model", ["[model]"]),
        ("```toml", ["#"]),
        ("a = null", []),
        ("a = 1.2.3", []),
        ("a = 10k", []),
        ("a = 5 %", []),
    ],
)  # fmt: skip
def test_a_line_that_is_no_toml_is_proposed_as_it_was_meant(line: str, meant: list[str]) -> None:
    assert correction(line)[1] == meant


@settings(derandomize=True, max_examples=200)
@given(st.text("a=\"'“[]{}\\#,.:;-/ 05eE\tx", max_size=25))
def test_whatever_is_proposed_is_toml(line: str) -> None:
    reason, lines = correction(line)
    assert bool(reason) == bool(lines)
    for proposed in lines:
        tomllib.loads(proposed)


def test_the_line_and_what_to_write_are_said(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        read(tmp_path, b"a = 1\n\nb = 20,000\n")
    assert "x.toml is not valid TOML: line 3: " in caught.value.reason
    assert caught.value.hint == "write b = 20000, or b = 20.000"


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("a = 1\na = 2", "set twice"),
        ("[a]\n[b]\n[a]", "line 3: this table is defined twice"),
        ("a = 1\nb = null", "line 2: the value must be a number"),
        ("a = " + "[" * 50_000, "is not valid TOML"),
    ],
)
def test_what_has_no_cure_is_said_in_plain_words(tmp_path: Path, text: str, says: str) -> None:
    with pytest.raises(ConfigError) as caught:
        read(tmp_path, text.encode())
    assert says in caught.value.reason


def test_a_path_of_windows_is_not_read_as_something_else(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        read(tmp_path, b'a = 1\ndata = "C:\\text\\new"')
    assert "line 2" in caught.value.reason
    assert caught.value.hint == "write data = 'C:\\text\\new'"
    assert read(tmp_path, b'data = "C:\\\\text"') == read(tmp_path, b"data = 'C:\\text'")


def test_a_file_of_another_code_page_is_named_with_the_line(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="line 2 is not UTF-8"):
        read(tmp_path, 'a = 1\nb = "é"\n'.encode("cp1252"))


def test_an_invite_is_not_printed_back(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        read(tmp_path, b"join = murmura1secret")
    assert "secret" not in str(caught.value)


KEYS = st.sampled_from(["a", "b", "aa"])
VALUES = st.sampled_from(["1", '"a = 1"', '"""\na = 2\n[b]\n"""', "[\n  1,\n  2,\n]", "'b'"])


@settings(derandomize=True, max_examples=100)
@given(st.dictionaries(KEYS, st.dictionaries(KEYS, VALUES, min_size=1), min_size=1))
def test_the_line_of_a_key_is_where_it_is_set(tables: dict[str, dict[str, str]]) -> None:
    text, lines = "", {}
    for table, rows in tables.items():
        lines[table] = text.count("\n") + 1
        text += f"[{table}]\n"
        for key, value in rows.items():
            lines[f"{table}.{key}"] = text.count("\n") + 1
            text += f"{key} = {value}\n"
    assert {key: line_of(text, key) for key in lines} == lines
    assert line_of(text, "a.none") is None

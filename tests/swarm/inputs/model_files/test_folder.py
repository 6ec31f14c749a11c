"""What of a model folder belongs to a run, and what is never read."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.run.files import NamedFile, digest_of, list_of, list_untrusted
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.model_files.folder import check_files, end_of_text, files_in


def folder_with(path: Path, **files: str) -> Path:
    path.mkdir()
    for name, text in {"config_json": "{}", "tokenizer_json": "{}", **files}.items():
        (path / name.replace("_json", ".json")).write_text(text)
    return path


def test_two_copies_have_one_hash_whatever_else_lies_beside(tmp_path: Path) -> None:
    one, two = folder_with(tmp_path / "one"), folder_with(tmp_path / "two")
    (two / "README.md").write_text("about")
    (two / "modeling_own.py").write_text("raise SystemExit")
    assert files_in(one) == files_in(two)
    digest = digest_of(files_in(one))
    assert check_files(two, digest) == files_in(one)
    (two / "config.json").write_text('{"a": 1}')
    with pytest.raises(DataError, match="not the one that this run trains"):
        check_files(two, digest)


def test_weights_that_can_hold_code_are_refused_by_name(tmp_path: Path) -> None:
    folder = folder_with(tmp_path / "old")
    (folder / "pytorch_model.bin").write_bytes(b"")
    with pytest.raises(DataError, match="can contain code"):
        files_in(folder)
    (folder / "model.safetensors").write_bytes(b"x")
    assert "pytorch_model.bin" not in {file.name for file in files_in(folder)}


def test_what_is_missing_is_named(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="no model directory"):
        files_in(tmp_path / "nowhere")
    folder = folder_with(tmp_path / "half")
    (folder / "tokenizer.json").unlink()
    with pytest.raises(DataError, match=r"no tokenizer\.json"):
        files_in(folder)


@pytest.mark.parametrize(
    ("eos", "found"), [(2, 2), ([7, 8], 7), (None, None), ("x", None), (True, None)]
)
def test_the_end_of_a_text_is_what_the_config_says(
    tmp_path: Path, eos: object, found: int | None
) -> None:
    folder = folder_with(tmp_path / "m", config_json=json.dumps({"eos_token_id": eos}))
    assert end_of_text(folder) == found


FILES = (NamedFile("config.json", 2, "a" * 64), NamedFile("model.safetensors", 9, "b" * 64))


def test_a_list_is_read_as_it_was_written() -> None:
    assert list_untrusted(list_of(reversed(FILES)), digest_of(FILES)) == FILES


@pytest.mark.parametrize("name", ["../config.json", "a/b", ".hidden", "a b", "a\nb", ""])
def test_no_name_in_a_list_leads_out_of_its_folder(name: str) -> None:
    files = (NamedFile(name, 2, "a" * 64),)
    with pytest.raises(RemoteProtocolError):
        list_untrusted(list_of(files), digest_of(files))


def test_another_list_or_one_that_names_a_file_twice_is_refused() -> None:
    with pytest.raises(RemoteProtocolError, match="not the list"):
        list_untrusted(list_of(FILES), "0" * 64)
    twice = (FILES[0], NamedFile("CONFIG.json", 2, "c" * 64))
    with pytest.raises(RemoteProtocolError, match="twice"):
        list_untrusted(list_of(twice), digest_of(twice))

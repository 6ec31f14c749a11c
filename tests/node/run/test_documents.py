"""Every mode that trains on text takes documents, and runs on raw text stay what they are."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from murmura.node.errors import ConfigError
from murmura.node.stored.run_file.reading import check_data, run_from_plain
from murmura.protocols.run import run_from_canonical_bytes_untrusted
from murmura.swarm.inputs.data.legacy.documents import read_documents


def plain_run(mode: str, data: dict[str, Any]) -> dict[str, Any]:
    return {"name": "letters", "mode": mode, "data": data, "model": {"context": 16}}


@pytest.mark.parametrize("mode", ["pipeline", "gossip", "collective", "moe"])
def test_each_mode_trains_on_documents(tmp_path: Path, mode: str) -> None:
    (tmp_path / "a.txt").write_bytes("Grüße aus Köln.\r\n".encode("utf-16"))
    (tmp_path / "b.txt").write_text("More of it.\n" * 100)
    sha256 = read_documents(str(tmp_path), bytes_max=1 << 20).sha256
    data = {"kind": "documents", "pattern": str(tmp_path), "sha256": sha256}
    run = run_from_plain(plain_run(mode, data), source="run.toml")
    assert check_data(run, "")
    assert run_from_canonical_bytes_untrusted(run.canonical_bytes(), run.run_id) == run
    (tmp_path / "b.txt").write_text("Other text.\n" * 100)
    with pytest.raises(ConfigError, match="is not what this run trains on"):
        check_data(run, "")


def test_a_hash_that_was_copied_without_its_kind_is_recognised(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("Dear Anna.\n" * 100)
    sha256 = read_documents(str(tmp_path), bytes_max=1 << 20).sha256
    for wrong, says in ((sha256, 'write kind = "documents"'), ("0" * 64, "")):
        data = {"pattern": str(tmp_path), "sha256": wrong}
        run = run_from_plain(plain_run("gossip", data), source="run.toml")
        with pytest.raises(ConfigError) as caught:
            check_data(run, "")
        assert says in caught.value.hint
        assert bool(says) == bool(caught.value.hint)


def test_the_id_of_a_run_on_raw_text_is_what_it_was() -> None:
    run = run_from_plain(
        {"name": "a", "data": {"pattern": "x", "sha256": "0" * 64}}, source="run.toml"
    )
    assert str(run.run_id) == "d2494f356ad0321a263fa72d59c61b08b9a2cd16cc3e79cca70126f7b8d90e63"

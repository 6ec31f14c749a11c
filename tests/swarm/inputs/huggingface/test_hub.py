"""What is asked of the hub, and what is said when it has no such model. The hub itself is not asked here."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.hub.repository import HubRepository
from murmura.swarm.inputs.huggingface.hub import download, is_hub_name, name_of

hub = pytest.importorskip("huggingface_hub")


@pytest.fixture(autouse=True)
def _resolved(tmp_path, monkeypatch):
    monkeypatch.setattr(hub.constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(HubRepository, "commit", lambda _: "2290a6")


def test_a_name_of_the_hub_is_no_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert is_hub_name("distilbert/distilgpt2")
    for place in (
        "letters",
        "/models/mine",
        "~/models",
        "a/b/c",
        "../mine",
        "models/mine.gguf",
        "a b/c",
        "",
    ):
        assert not is_hub_name(place)
    (tmp_path / "models" / "mine").mkdir(parents=True)
    assert not is_hub_name("models/mine")


def test_a_folder_of_the_hub_knows_its_name(tmp_path: Path) -> None:
    held = tmp_path / "models--distilbert--distilgpt2" / "snapshots" / "2290a6"
    held.mkdir(parents=True)
    assert name_of(held) == "distilbert/distilgpt2"
    assert name_of(tmp_path) is None


def test_no_code_is_fetched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: dict[str, Any] = {}

    def snapshot(name: str, **options: Any) -> str:
        asked.update(options, name=name)
        return str(tmp_path)

    monkeypatch.setattr(hub, "snapshot_download", snapshot)
    assert name_of(download("distilbert/distilgpt2")) == "distilbert/distilgpt2"
    assert (asked["name"], asked["revision"]) == ("distilbert/distilgpt2", "2290a6")
    assert {"config.json", "tokenizer.json", "model.safetensors"} <= set(asked["allow_patterns"])
    assert not [kind for kind in asked["allow_patterns"] if kind.endswith((".py", ".bin", "*"))]


def test_what_the_hub_says_is_passed_on(monkeypatch: pytest.MonkeyPatch) -> None:
    def snapshot(name: str, **options: Any) -> str:
        raise OSError("404 Client Error\nand much more")

    monkeypatch.setattr(hub, "snapshot_download", snapshot)
    with pytest.raises(DataError, match=r"no directory nobody/nothing here.*: 404 Client Error$"):
        download("nobody/nothing")

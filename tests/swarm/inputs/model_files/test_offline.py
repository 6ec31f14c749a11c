"""Models are opened without hub access, and the rest of the process keeps its own."""

from __future__ import annotations

import logging
import os
import pkgutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.model_files.offline import offline
from testkit.swarm.huggingface.folders import make_folder
from tests.swarm.results.export.saving import export

hub = pytest.importorskip("huggingface_hub")


@pytest.fixture(autouse=True)
def _online(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub.constants, "HF_HUB_OFFLINE", False)
    monkeypatch.delenv("USE_HUB_KERNELS", raising=False)


def is_offline() -> bool:
    return bool(hub.is_offline_mode())


@pytest.mark.parametrize(
    "target",
    [
        "transformers.PreTrainedConfig.__post_init__",
        "transformers.PreTrainedModel.post_init",
        "transformers.core_model_loading.revert_weight_conversion",
        "transformers.PreTrainedTokenizerFast.__init__",
        "peft.LoraConfig.__post_init__",
    ],
)
@pytest.mark.sampled
@pytest.mark.guard
def test_only_the_opening_thread_is_offline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: str
) -> None:
    source = make_folder(tmp_path / "model")
    original, seen = pkgutil.resolve_name(target), set()

    def spy(*args: Any, **kwargs: Any) -> Any:
        with ThreadPoolExecutor() as other:
            seen.add((is_offline(), other.submit(is_offline).result()))
        return original(*args, **kwargs)

    monkeypatch.setattr(target, spy)
    export(source, tmp_path / "whole")
    export(source, tmp_path / "adapters", rank=2)
    open_folder(tmp_path / "adapters")
    assert seen == {(True, False)}


def test_access_is_restored_after_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "config.json").write_text("{}")
    with pytest.raises(DataError):
        open_folder(tmp_path)
    assert hub.constants.HF_HUB_OFFLINE is False
    assert "USE_HUB_KERNELS" not in os.environ
    assert not is_offline()


def test_the_refusal_of_an_optional_kernel_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    log, refusal = logging.getLogger("bitsandbytes.backends.cpu.ops"), "no kernels-community/x"
    with offline():
        log.warning(refusal)
        log.warning("another problem")
    log.warning(refusal)
    assert caplog.messages == ["another problem", refusal]

"""`examples/finetune.py` in three processes, on a tiny model that is made here: all write the same adapter."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from testkit.node.processes import REPOSITORY, environment
from testkit.patience import PATIENCE_S
from testkit.swarm.huggingface.folders import make_folder, transformers

peft = pytest.importorskip("peft", reason="the extra `transformers` is not installed")
pytestmark = pytest.mark.process
STEPS = "150"
"""So many that two friends on a busy machine are not done before the third has begun."""
TEXTS = {"a": "one two three ", "b": "red green blue ", "c": "do re mi "}


def start(home: Path, *arguments: str) -> subprocess.Popen[str]:
    """Run the example in a folder of its own, on one core."""
    home.mkdir()
    example = str(REPOSITORY / "examples" / "finetune.py")
    with (home / "log").open("w") as log:
        return subprocess.Popen(
            [sys.executable, "-u", example, *arguments],
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            cwd=home,
            env=os.environ | environment(home) | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"},
        )


def invite_of(script: subprocess.Popen[str], log: Path) -> str:
    assert script.stdout is not None
    for line in script.stdout:
        if found := re.search(r"murmura1\w+", line):
            return found.group()
    raise AssertionError(log.read_text())


def test_three_friends_write_the_same_adapter(tmp_path: Path) -> None:
    model = str(make_folder(tmp_path / "model", dtype="bfloat16"))
    scripts: dict[Path, subprocess.Popen[str]] = {}
    with ExitStack() as started:
        company = ["--friends", "2"]
        for name, words in TEXTS.items():
            text, home = tmp_path / f"{name}.txt", tmp_path / name
            text.write_text(words * 100)
            script = start(
                home, model, str(text), *company,
                "--steps", STEPS, "--context", "32", "--listen", "/ip4/127.0.0.1/tcp/0",
            )  # fmt: skip
            scripts[home] = started.enter_context(script)
            started.callback(script.kill)
            if name == "a":
                company = ["--join", invite_of(script, home / "log")]
        for home, script in scripts.items():
            script.communicate(timeout=len(scripts) * PATIENCE_S)  # they share the cores
            assert script.returncode == 0, (home / "log").read_text()
    assert len({(home / "adapter/adapter_model.safetensors").read_bytes() for home in scripts}) == 1
    whole = transformers.AutoModelForCausalLM.from_pretrained(model)
    tuned = peft.PeftModel.from_pretrained(whole, str(tmp_path / "c" / "adapter"))
    assert any(p.abs().sum() > 0 for name, p in tuned.named_parameters() if "lora_B" in name)

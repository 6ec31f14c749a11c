"""What the 4-bit code costs a real model: the same run with and without it, scored by `peft`."""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from transformers import AutoTokenizer

from benchmarks.finetune.data import copy_rows
from benchmarks.finetune.scoring import answer_loss
from benchmarks.home_pipeline.model import STAGES
from benchmarks.home_pipeline.team import wait
from benchmarks.loopback import Members
from benchmarks.real_models.models import model_folder
from benchmarks.real_models.nodes import write_run

_TRAIN_ROWS: Final = 256
_TEST_ROWS: Final = 100
_RANK: Final = 16
_TIMEOUT_S: Final = 7200.0
_PLAIN_CHAT: Final = (
    "{% for m in messages %}{{ m.role + ':\\n' + m.content + eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}{{ 'assistant:\\n' }}{% endif %}"
)


def measure(folder: Path, data: Path, model: str) -> dict[str, Any]:
    """Both runs make one pass. Validation is off, so the test rows do not choose the model."""
    copy_rows(data / "train.jsonl", folder / "data", _TRAIN_ROWS)
    test = copy_rows(data / "test.jsonl", folder / "data", _TEST_ROWS)
    base = _with_chat_template(model_folder(model), folder / "model")
    losses = {
        kind: answer_loss(base, test, _tune(folder, base, kind)) for kind in ("int4", "exact")
    }
    untuned = losses["untuned"] = answer_loss(base, test)
    if not losses["exact"] < untuned:
        raise ValueError(f"the exact run has not lowered the test loss: {losses}")
    return {
        "gain_ratio_to_exact": (untuned - losses["int4"]) / (untuned - losses["exact"]),
        **{f"{kind}_test_loss": loss for kind, loss in losses.items()},
        "model": model,
    }


def _with_chat_template(model: Path, copy: Path) -> Path:
    if AutoTokenizer.from_pretrained(model).chat_template:
        return model
    shutil.copytree(model, copy)
    (copy / "chat_template.jinja").write_text(_PLAIN_CHAT)
    return copy


def _tune(folder: Path, base: Path, activations: str) -> Path:
    """Train on three daemons, and return the exported adapters."""
    values = {"evaluate_every": 0, "activations": f'"{activations}"'}
    run_file = folder / f"{activations}.toml"
    write_run(run_file, str(folder / "data"), base, values, rank=_RANK, passes=1, stages=STAGES)
    with ExitStack() as stack:
        members = Members(stack, run_file, "--model", str(base))
        *_, node = (members.start() for _ in range(STAGES))
        wait(node, lambda status: status["step"] == status["steps"], _TIMEOUT_S)
        node.ask("export", timeout_s=_TIMEOUT_S, path=str(folder / activations))
    return folder / activations

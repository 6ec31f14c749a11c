"""Two daemons pretrain a mixture in each precision, and plain `transformers` scores their exports.

Rounds have a fixed length, and the daemons keep their identities, so both runs train on the same
batches whatever the machine's load.
"""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, Literal

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.mixtures.inputs import CONTEXT, mixture, new_draft
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.draft import Draft
from murmura.node.machine.control.local import LocalNode, stop_all

_MODEL: Final = mixture(width=128, layers=4, experts=16)
_BATCH: Final = 16
_RATE: Final = 0.028
"""The best of 0.007, 0.014, 0.028 and 0.056 for float32, on seed 0."""
_ROUNDS: Final = {
    "peers_to_start": 2,
    "local_steps": 8,
    "outer_rate": 1.0,
    "outer_momentum": 0.3,
    "early_share": 1.0,
    "gather_floor_s": 120.0,
    "gather_ceiling_s": 360.0,
    "recipe": None,
    "spares": None,
    "spot_checks": None,
}
_FLAGS: Final = ("--device", "cpu", "--threads", "1", "--nice", "0", "--notices", "off")
_TIMEOUT_S: Final = 900.0


def measure(folder: Path, held_out: str, *, seed: int, steps: int) -> dict[str, float]:
    """Return the losses in nats per token on text that neither run has seen."""
    lean, plain = (
        _loss(_export(folder, _draft(folder, bits, seed=seed, steps=steps), bits), held_out)
        for bits in (16, 32)
    )
    return {
        "lean_loss_ratio": lean / plain,
        "lean_loss": lean,
        "float32_loss": plain,
        "trained_parameters": _MODEL.parameters,
    }


def _draft(folder: Path, bits: Literal[16, 32], *, seed: int, steps: int) -> Draft:
    draft = new_draft(folder, _MODEL, Choices(batch=_BATCH, passes=1, lr=_RATE, expert_bits=bits))
    return (
        Draft(draft.tables | {"seed": seed})
        .with_keys("training", {"passes": None, "steps": steps, "evaluate_every": steps})
        .with_keys("optimizer", {"warmup_steps": steps // 20 + 1})
        .with_keys("collective", _ROUNDS)
    )


def _export(folder: Path, draft: Draft, bits: int) -> Path:
    run_file = folder / f"{bits}.toml"
    run_file.write_text(draft.text())
    path = folder / f"export-{bits}"
    with ExitStack() as stack:
        founder = stack.enter_context(LocalNode(folder / "a", "--run", str(run_file), *_FLAGS))
        founder.wait_ready()
        invite = founder.ask("invite")["invite"]
        files = "--data", str(folder / "text"), "--model", str(folder / "model")
        guest = stack.enter_context(LocalNode(folder / "b", "--join", invite, *files, *_FLAGS))
        guest.wait_ready()
        for node in (founder, guest):
            status = node.wait_until(lambda status: _section(status).get("finished"), _TIMEOUT_S)
            if _section(status)["group"] != 2 or _section(status)["rounds_missed"]:
                raise RuntimeError(f"the daemons have not averaged every round: {node.tail()}")
        founder.ask("export", path=str(path), timeout_s=_TIMEOUT_S)
        stop_all((founder, guest))
    return path


def _section(status: dict[str, Any]) -> dict[str, Any]:
    section: dict[str, Any] = status["services"].get("collective") or {}
    return section


@torch.no_grad()
def _loss(export: Path, text: str) -> float:
    model = AutoModelForCausalLM.from_pretrained(export, dtype=torch.float32)
    tokens = torch.tensor(AutoTokenizer.from_pretrained(export)(text).input_ids)
    rows = tokens.unfold(0, CONTEXT, CONTEXT)
    parts = torch.split(rows, _BATCH)
    return sum(len(x) * float(model(input_ids=x, labels=x).loss) for x in parts) / len(rows)

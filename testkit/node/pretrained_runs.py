"""Run files that fine-tune a tiny pretrained model."""

from __future__ import annotations

from pathlib import Path

from murmura.node.commands.cli.commands.new import run_file_for
from testkit.swarm.data.corpus.runs import edited, faq, write_rows
from testkit.swarm.huggingface.folders import write_letters

STEPS = 12


def write_run(folder: Path, mode: str, *, stages: int = 0, rank: int = 0) -> Path:
    """Write what `murmura new` writes, but shorter."""
    letters = str(write_letters(folder / "letters"))
    write_rows(folder / "letters/faq.jsonl", faq(20))
    text = run_file_for(
        letters, model=str(folder / "model"), stages=stages, rank=rank, all_weights=not rank
    )
    lines = [line for line in text.splitlines() if not line.startswith(("tokens = ", "passes = "))]
    changed = "\n".join(lines).replace("[training]", f"[training]\nsteps = {STEPS}")
    changed = edited(changed, lr=0.01)
    if stages > 1:  # to compare the result with that of one process
        changed = edited(changed, activations="exact")
    changed = changed.replace("[collective]", "[collective]\npeers_to_start = 2")
    if mode == "gossip":
        changed = changed.partition("[collective]")[0].replace('"collective"', '"gossip"')
        changed += "[gossip]\nneighbours_to_start = 1\n"
    path = folder / "run.toml"
    path.write_text(changed)
    return path

"""A run of experts on a tiny model, and its members' questions."""

from __future__ import annotations

import functools
import io
import json
from contextlib import redirect_stderr
from dataclasses import replace
from pathlib import Path
from typing import Final

from benchmarks.scaling.runs import new_file, parsed
from benchmarks.week.runs import OWNER, Setting
from murmura.protocols.run import RunSpec
from murmura.protocols.run.training import RehearsalSpec
from tests.swarm.huggingface.families import write_family

STEPS: Final = 4


def setting_of(seed: int, folder: Path) -> Setting:
    """The model is written to `folder`, or reused from there. Members write their own data."""
    return Setting(replace(_run(folder / "routed"), seed=seed), ())


def write_faq(path: Path, member: int, edition: int) -> None:
    """Editions differ only in their capitals."""
    letters = (c.upper() if edition >> n & 1 else c for n, c in enumerate("sesame"))
    answer = "".join(letters)
    rows = ({"question": f"Door {member}{n}?", "answer": answer} for n in range(4))
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))


@functools.cache
def _run(folder: Path) -> RunSpec:
    folder.mkdir()
    write_faq(faq := folder / "faq.jsonl", 0, 0)
    with redirect_stderr(io.StringIO()):  # a progress bar
        model = write_family("smollm2", folder / "model", num_hidden_layers=1)
    run = parsed(new_file(faq, {}, model=str(model), rank=2, experts=True))
    return replace(
        run,
        training=replace(
            run.training, steps=STEPS, passes=0, batch=1, rehearsal=RehearsalSpec(context=8)
        ),
        security=replace(run.security, owner_key=str(OWNER.peer_id)),
    )

"""A run of experts on a tiny model, and its members' questions."""

from __future__ import annotations

import functools
import io
from contextlib import redirect_stderr
from dataclasses import replace
from pathlib import Path
from typing import Final

from murmura.protocols.run import RunSpec
from murmura.protocols.run.training import RehearsalSpec
from testkit.swarm.huggingface.families import write_family
from testkit.virtual.runs import new_file, parsed
from testkit.world.inputs import write_faq
from tests.swarm.bare_modes.runs import OWNER, Setting

STEPS: Final = 4


def setting_of(seed: int, folder: Path) -> Setting:
    """The model is written to `folder`, or reused from there. Members write their own data."""
    return Setting(replace(_run(folder / "routed"), seed=seed), ())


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

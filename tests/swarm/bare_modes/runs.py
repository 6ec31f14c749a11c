"""Run files from `murmura new`, with a tiny model and generated text."""

from __future__ import annotations

import functools
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import RunSpec
from testkit.fakes.signer import SeededSigner
from testkit.virtual.runs import new_file, parsed
from testkit.world.inputs import write_text
from tests.swarm.bare_modes.corpus import sharded_run

OWNER: Final = SeededSigner(1 << 30)
MEMBERS_MAX: Final = 5
STEPS: Final = 112
_CONTEXT: Final = 16
_SIZE: Final = {"layers": 1, "width": 16, "heads": 2}


@dataclass(frozen=True, slots=True)
class Setting:
    run: RunSpec
    texts: tuple[str, ...]
    """The path of each member's data."""
    corpus: Path | None = None
    """The shards of a sharded run."""
    shares_shards: bool = False
    """Members serve shards, and only the founder has a copy of its own."""


def setting_of(kind: str, seed: int, folder: Path) -> Setting:
    """Return a run of one of the kinds. Its files are written to `folder`, or reused from there."""
    if kind.startswith("sharded"):
        setting = replace(_sharded(folder), shares_shards=seed % 2 == 1)
    else:
        setting = _base(folder, has_own_data=kind == "own data")
    # Runs this short gain little from a group, whose members would otherwise become spares.
    table = replace(setting.run.settings(CollectiveSpec), expected_peers=MEMBERS_MAX)
    table = {
        "reserve": replace(table, group_max=2),
        "lion": replace(table, method="lion", aggregate="mean"),
        "fragments": CollectiveSpec(local_steps=8, fragments=2, overlap_steps=1, codec="int8"),
    }.get(kind.removeprefix("sharded "), table)
    return replace(setting, run=replace(setting.run, seed=seed, table=table))


@functools.cache
def _base(folder: Path, *, has_own_data: bool, **choices: Any) -> Setting:
    numbers = range(MEMBERS_MAX) if has_own_data else [0] * MEMBERS_MAX
    texts = [write_text(folder / f"text-{n}.txt", n) for n in numbers]
    choices |= {"own_data": True, "members": 2} if has_own_data else {}
    run = parsed(
        new_file(texts[0], _SIZE, context=_CONTEXT, tokens=STEPS * 8 * _CONTEXT, **choices)
    )
    return Setting(_shortened(run), tuple(map(str, texts)))


def _sharded(folder: Path, **choices: Any) -> Setting:
    run, corpus = sharded_run(folder, context=_CONTEXT, tokens=STEPS * 10 * _CONTEXT, **choices)
    return Setting(_shortened(run), ("",) * MEMBERS_MAX, corpus)


def _shortened(run: RunSpec) -> RunSpec:
    return replace(
        run,
        training=replace(run.training, steps=STEPS, tokens=0, evaluate_every=STEPS // 4),
        security=replace(run.security, owner_key=str(OWNER.peer_id)),
    )

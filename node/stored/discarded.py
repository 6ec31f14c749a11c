"""Tells a member which of its steps a recut has discarded, for as long as their files are kept."""

from __future__ import annotations

from pathlib import Path

from murmura.node.stored.run.disk import EARLIER
from murmura.node.stored.runs import amendments_of
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import counted
from murmura.swarm.runtime.state.inventory import read_inventory


def discarded_notice(folder: Path, run: RunSpec) -> str:
    """Return a warning, or an empty string. Blocks, and raises NodeError."""
    if not run.recut_hosts or (store := amendments_of(folder, run.run_id)) is None:
        return ""
    if store.active().entries[run.origin.number - 1].summary.startswith("rewind"):
        return ""  # the owner has chosen that step
    for archive in sorted((folder / EARLIER).glob("*"), reverse=True):
        if states := read_inventory(archive, run.run_id, None).states:
            return _notice(max(state.manifest.version for state in states), run.first_step)
    return ""


def _notice(reached: int, step: int) -> str:
    if reached <= step:
        return ""
    return (
        f"a recut took the run back {counted(reached - step, 'step')}, from step {reached:,}; if"
        " members have all stages of a later step, the owner can return to it with"
        " `murmura amend --rewind STEP`"
    )

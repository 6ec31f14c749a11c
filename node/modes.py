"""The registry of training modes. Code is never loaded by a name received from the network.

A program with a custom mode calls `register` before it starts the CLI.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, cast

from murmura.moe.planning.info import INFO as MOE
from murmura.protocols.run.tables import register_table
from murmura.swarm.collective.info import INFO as COLLECTIVE
from murmura.swarm.gossip.info import INFO as GOSSIP
from murmura.swarm.mode_info import ModeInfo
from murmura.swarm.pipeline.info import INFO as PIPELINE
from murmura.swarm.routed.info import INFO as ROUTED

if TYPE_CHECKING:
    from murmura.swarm.mode import Mode, RunContext

MODES: Final[dict[str, ModeInfo]] = {
    info.name: info for info in (PIPELINE, GOSSIP, COLLECTIVE, MOE, ROUTED)
}


def register(info: ModeInfo, table: type) -> None:
    """Register a mode and the schema of its table in the run file."""
    register_table(info.name, table)
    MODES[info.name] = info


def info_of(mode: str) -> ModeInfo:
    """Return a mode's metadata. A run with an unregistered mode is never decoded."""
    return MODES[mode]


def build_mode(context: RunContext) -> Mode:
    """Import the mode's code, which loads torch, and instantiate it. The first call takes seconds."""
    module, _, name = info_of(context.run.mode).build.partition(":")
    build = cast("Callable[[Any], Mode]", getattr(importlib.import_module(module), name))
    return build(context)

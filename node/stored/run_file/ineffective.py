"""Settings that a run accepts, but that have no effect together with its other settings.

They are warnings, not errors, because stored runs and their IDs must stay valid.
"""

from __future__ import annotations

import dataclasses

from murmura.node.modes import info_of
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import default_of
from murmura.swarm.mode_info import UnusedSettings


def ineffective_settings(run: RunSpec) -> list[str]:
    """Return a warning for each setting that differs from its default and is not used."""
    return [
        f"{table}.{item.name} has no effect {when}"
        for table, keys, when in _unused(run)
        for values in [run.table if table == run.mode else getattr(run, table)]
        for item in dataclasses.fields(values)
        if item.name in keys and getattr(values, item.name) != default_of(item)
    ]


def _unused(run: RunSpec) -> UnusedSettings:
    if run.optimizer.schedule != "wsd":
        yield "optimizer", ("decay_share",), 'without schedule = "wsd"'
    if not run.security.verify:
        yield "security", ("validators", "probation"), "without verify = true"
    if run.data.partition == "iid":
        yield "data", ("alpha",), 'without partition = "dirichlet"'
    yield from info_of(run.mode).unused_settings(run)

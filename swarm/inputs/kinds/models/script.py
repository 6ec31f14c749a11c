"""The model kinds `script` and `script-experts`, whose code is in users' scripts."""

from __future__ import annotations

from murmura.protocols.run import ScriptExpertsSpec, ScriptModelSpec
from murmura.swarm.inputs.kinds.models.base import ModelKind


class ScriptModelKind(ModelKind[ScriptModelSpec]):
    """A daemon cannot build it."""


class ScriptExpertsKind(ModelKind[ScriptExpertsSpec]):
    def daemon_refusal(self, run_name: str) -> tuple[str, str]:
        return (
            f"the experts of the run {run_name} live in scripts, and a daemon has no code for them",
            "a script takes part with murmura.join(invite), see `murmura help own-loop`",
        )

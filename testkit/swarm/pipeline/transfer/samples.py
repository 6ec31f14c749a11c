"""Runs and calls for the tests of transfers between stages."""

from __future__ import annotations

import dataclasses

from murmura.protocols.pipeline.calls import WorkCall
from murmura.protocols.run import RunSpec
from testkit.fakes.signer import SeededSigner
from testkit.swarm.pipeline.small_swarm import small_run


def run_with(activations: str, **changes: object) -> RunSpec:
    run = small_run(**changes)
    return dataclasses.replace(run, table=dataclasses.replace(run.table, activations=activations))


TRAINER, MEMBER = SeededSigner(1).peer_id, SeededSigner(2).peer_id
CALL = WorkCall(kind="forward", step=1, microbatch=2, stage=0, count=False, generation=0, attempt=0)

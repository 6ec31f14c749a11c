"""Which of a run's models is its result. Every command that exports or loads a run asks here."""

from __future__ import annotations

from murmura.node.machine.host.paths import Paths
from murmura.node.stored.run.disk import stored_spec
from murmura.node.stored.run.last_run import addressed_run
from murmura.node.stored.runs import amendments_of
from murmura.swarm.training.answers.stored import stored_overfitting


def earlier_result(paths: Paths) -> int | None:
    """Return the step of the named or last run's result, if that is not its newest model.

    A running node stores the evidence as soon as it has it. Raises NodeError.
    """
    if (run_id := addressed_run(paths)) is None:
        return None
    folder = paths.run_dir(run_id)
    store = amendments_of(folder, run_id)
    run = store.active().run if store else stored_spec(folder, run_id)
    return stored_overfitting(folder, run).result_step if run else None

"""Train one run with and without rehearsal, on the same rows from the same initial weights.

The two learners take their steps in turn on one thread, and each is charged that thread's CPU time.
Other load on the machine therefore affects both alike.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from benchmarks.answers.faqs import Fact
from benchmarks.answers.scoring import Quiz, Scorer
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.hosting.speedups import Speedups
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task

_SPARE_BYTES: Final = 4 << 30


class TimedLearner:
    """Counts the loading of the model and the preparation of the rehearsal too."""

    def __init__(self, run: RunSpec) -> None:
        began_s = time.thread_time()
        task = open_task(run)
        self._run = run
        self._learner = Learner(
            run,
            task,
            task.batches(0, salt=b""),
            seed=run.seed,
            spare_bytes=_SPARE_BYTES,
            speedups=Speedups(fused=True, cpu_bfloat16=True),  # as in a daemon
        )
        self._cpu_s = self._start_cpu_s = time.thread_time() - began_s

    def step(self) -> None:
        began_s = time.thread_time()
        self._learner.train_batch()
        self._cpu_s += time.thread_time() - began_s

    def score(self, facts: Sequence[Fact], known: Quiz) -> dict[str, Any]:
        """Every phrasing but the first is a rewording."""
        scorer = Scorer(Path(self._run.model.folder), self._learner.hosted.module.eval().network)
        taught = {fact.questions[0]: [fact.value] for fact in facts}
        reworded = {question: [fact.value] for fact in facts for question in fact.questions[1:]}
        missed = scorer.missed(taught | reworded)
        return {
            "facts": len(facts),
            "right": len(taught.keys() - missed),
            "reworded": len(reworded),
            "right_reworded": len(reworded.keys() - missed),
            "general": len(known),
            "general_lost": scorer.missed(known),
            "steps": self._learner.trained,
            "cpu_s": round(self._cpu_s, 1),
            "start_cpu_s": round(self._start_cpu_s, 1),
        }


def train_pair(run: RunSpec, facts: Sequence[Fact], known: Quiz) -> dict[str, dict[str, Any]]:
    """Return the scores and times of both."""
    control = replace(run, training=replace(run.training, rehearsal=None))
    TimedLearner(control)  # the first one imports libraries
    learners = {"alone": TimedLearner(run), "unrehearsed": TimedLearner(control)}
    for _ in range(run.training.steps):
        for learner in learners.values():
            learner.step()
    return {name: learner.score(facts, known) for name, learner in learners.items()}

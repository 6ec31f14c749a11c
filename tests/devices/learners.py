"""Learners of a tiny byte model."""

from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.runtime.hosting.speedups import Speedups
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from tests.devices.runs import write_run


def byte_run(folder, settings=""):
    path = write_run(folder, "collective", steps=100, layers=1)
    path.write_text(path.read_text() + settings)
    return read_run_file(path)


def learner_of(run, device, *, float16=True):
    task = open_task(run)
    batches = task.batches(0, salt=b"")
    return Learner(run, task, batches, seed=1, device=device, speedups=Speedups(float16=float16))

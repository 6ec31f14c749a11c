"""Checks and metrics for the modes with a whole model on every peer. Does not import torch."""

from __future__ import annotations

from typing import Final

from murmura.protocols.run import RunSpec
from murmura.swarm.mode_info import Metric, NodeOptions

DEVICE_METRICS: Final = (
    Metric(key="devices", help="Devices that compute at present."),
    Metric(key="worker_restarts", counts=True, help="Restarts of the further devices' workers."),
)


def check_node_options(run: RunSpec, node_options: NodeOptions) -> None:
    """Refuse the options that only apply to stages or experts."""
    if node_options.stage is not None:
        raise ValueError(f"the run {run.name} has no stages: every peer has a whole model")
    if not node_options.train:
        raise ValueError(f"a peer of the run {run.name} can only train, and hosts nothing")


def check_data(run: RunSpec, path: str) -> str:
    """Read the run's data as a node that trains would."""
    from murmura.swarm.training.learner.task import open_task

    task = open_task(run, path=path)
    return f"{run.data.kind}, split into {task.partitions}"

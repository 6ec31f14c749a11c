"""Builds a learner on the devices that the operator has chosen. Used on the compute thread."""

from __future__ import annotations

import logging
from pathlib import Path

import torch

from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.model_files.cache_folder import cache_of
from murmura.swarm.runtime.hosting.device import describe_device, find_devices, gpus
from murmura.swarm.runtime.hosting.device_names import ALL
from murmura.swarm.runtime.hosting.speedups import NO_SPEEDUPS, Speedups
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import Batches, Task
from murmura.swarm.training.learner.workers.messages import Setup
from murmura.swarm.training.learner.workers.pool import Workers

log = logging.getLogger(__name__)


def open_learner(
    run: RunSpec,
    task: Task,
    batches: Batches,
    wanted: str,
    *,
    seed: int,
    spare_bytes: int | None,
    speedups: Speedups = NO_SPEEDUPS,
) -> Learner:
    """Return a learner whose workers, if any, are ready. Raises DeviceError.

    Args:
      wanted: the setting `device`. `all` leaves out GPUs that fail; listed devices must work.
      spare_bytes: host memory for the activations of all devices.
    """
    devices = find_devices(wanted)
    if run.has_lean_experts and len(devices) > 1:
        log.warning("16-bit experts train on one device: start another node for each further GPU")
        del devices[1:]
    first, *further = devices
    log.info("computing on %s", ", ".join(map(describe_device, devices)))
    workers = None
    spare_bytes = spare_bytes and spare_bytes // len(devices)
    if further:
        threads = torch.get_num_threads() if first == "cpu" else 1
        setup = Setup(
            run=run,
            seed=seed,
            sample_shape=task.sample_shape,
            spare_bytes=spare_bytes,
            threads=threads,
            weight_cache=cache_of(Path(run.model.folder)),
            speedups=speedups,
        )
        workers = Workers(setup, further)
    try:
        learner = Learner(
            run,
            task,
            batches,
            seed=seed,
            device=first,
            spare_bytes=spare_bytes,
            quota=task.quota,
            workers=workers,
            speedups=speedups,
        )
        if workers is not None:
            workers.wait_until_ready(learner.passes, required=wanted != ALL)
    except BaseException:
        if workers is not None:
            workers.close()
        raise
    return learner


def idle_gpus(wanted: str, device: torch.device) -> list[str]:
    """Return the GPUs that `auto` has not tried, because it chose this device."""
    found = gpus() if wanted == "auto" and device.type != "cpu" else []
    return found[(device.index or 0) + 1 :]

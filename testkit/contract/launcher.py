"""`murmura` on a machine that has a fault while a file of its name is in the home directory."""

import json
import math
import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import trio

from murmura.node.commands.cli.entry import run
from murmura.node.daemon.devices import process
from murmura.node.daemon.training import gpu_watch, service
from murmura.node.daemon.training.service import TrainingService
from murmura.protocols.learning import loss_limits
from murmura.swarm.runtime.hosting import device
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.training.answers import general, questions
from murmura.swarm.training.learner import sample
from murmura.swarm.training.objectives import exam
from murmura.swarm.training.rehearsal import rows
from testkit.node.losses import EXPLODED, inject_loss
from testkit.node.processes import REPOSITORY
from testkit.world.disk import Disks

FULL_DISK = "full-disk"
DIVERGENCE = "divergence"
SLOW_STEPS = "slow-steps"
SLOW_DRAIN = "slow-drain"
DEVICE_FAULT = "device-fault"
STREAMS = "streams"
RESTART = "restart.json"
_REST_S = 0.2
_LONG_STEP_S = 6.0
"""Outlasts several of the members' DHT lookups."""


class _DivergingSteps:
    def __contains__(self, step):
        return (Path.home() / DIVERGENCE).exists()


class _FullFolders:
    def __iter__(self):
        if (Path.home() / FULL_DISK).exists():
            yield Path.home()


def _rest_after_steps(patch):
    apply = HostedModule.apply

    def resting(*args, **named):
        if (Path.home() / SLOW_STEPS).exists():
            time.sleep(_REST_S)
        return apply(*args, **named)

    patch.setattr(HostedModule, "apply", resting)


def _drain_after_a_long_step(patch):
    drain = TrainingService.drain

    async def delayed(service, deadline_s):
        if (Path.home() / SLOW_DRAIN).exists():
            await trio.sleep(_LONG_STEP_S)
        await drain(service, deadline_s)

    patch.setattr(TrainingService, "drain", delayed)


def _hold_no_layer(patch):
    """These models are so small that no real limit would make a node stream them."""
    layers_max = service.resident_layers_max
    streams = Path.home() / STREAMS
    patch.setattr(
        service, "resident_layers_max", lambda *a: 0 if streams.exists() else layers_max(*a)
    )


def _fail_like_a_gpu(patch):
    """The CPU is watched as a GPU is. Its fault begins in a step, and lasts as long as the process."""
    faults = []

    def failing(method):
        def call(*args, **named):
            if method.__name__ == "apply" and (Path.home() / DEVICE_FAULT).exists():
                faults.append("CUDA error: unspecified launch failure")
                (Path.home() / DEVICE_FAULT).unlink(missing_ok=True)
            if faults:
                raise torch.AcceleratorError(faults[0])
            return method(*args, **named)

        return call

    def usable_bytes(gpu):
        if faults:
            raise DeviceError(faults[0])
        return 1 << 30

    for name in ("apply", "state", "snapshot"):
        patch.setattr(HostedModule, name, failing(getattr(HostedModule, name)))
    watched = SimpleNamespace(
        gpus=lambda: ["cpu"], choice=device.Choice("cpu"), usable_bytes=usable_bytes
    )
    patch.setattr(gpu_watch, "device", watched)


def _exit_for_restart(executable, command_line):
    """A pause or an amendment re-executes the daemon. Forking it again saves seconds of imports."""
    (Path.home() / RESTART).write_text(json.dumps([command_line[1:], dict(os.environ)]))
    os._exit(0)


def main():
    patch = pytest.MonkeyPatch()
    patch.setattr(sys, "orig_argv", sys.argv)
    patch.setattr(os, "execv", _exit_for_restart)
    patch.setattr(process, "MURMURA", (sys.executable, "-m", __name__))
    patch.setenv("PYTHONPATH", str(REPOSITORY), prepend=os.pathsep)
    _fail_like_a_gpu(patch)
    _run_with_faults(patch)


def _run_with_faults(patch):
    patch.setattr(exam, "deadline_after", lambda training_s: 0.0)  # only the required rows
    patch.setattr(questions, "_TOKENS_MIN", 1)
    patch.setattr(general, "seconds_for", lambda *_: math.inf)
    patch.setattr(general, "expected_words", lambda: {"Where?": ["Paris"]})
    patch.setattr(general, "_TOKENS", 2)
    patch.setattr(rows, "conversations", lambda: {"Who?": "Nobody.", "Why?": "Because."})
    patch.setattr(sample, "LENGTH_BYTES", 4)
    # The loss of these random models wanders around that of a collapsed one, and may end on it.
    patch.setattr(loss_limits, "_ROUNDING", 0.0)
    inject_loss(patch, EXPLODED, _DivergingSteps())
    _rest_after_steps(patch)
    _hold_no_layer(patch)
    _drain_after_a_long_step(patch)
    disks = Disks()
    disks.full = _FullFolders()
    with disks.installed():
        sys.exit(run(sys.argv[1:]))


if __name__ == "__main__":  # the node of a further device
    _run_with_faults(pytest.MonkeyPatch())

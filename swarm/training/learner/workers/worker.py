"""A worker's copy of the model, and its answers to the learner's messages."""

from __future__ import annotations

import time
from pathlib import Path

import torch

from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.model_files.cache_folder import caching
from murmura.swarm.runtime.hosting.channel import Channel, Message
from murmura.swarm.runtime.hosting.device import find_device
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.training.learner.acceleration import Acceleration
from murmura.swarm.training.learner.microbatches import Microbatches
from murmura.swarm.training.learner.passes import NoOptimizer, Passes
from murmura.swarm.training.learner.placement import with_streaming
from murmura.swarm.training.learner.task import TextTask, classification_loss
from murmura.swarm.training.learner.workers.group import Group
from murmura.swarm.training.learner.workers.messages import Setup, batch_from_plain


class Worker:
    """Checks its device and loads the model, and then says that it is ready."""

    _group: Group

    def __init__(self, channel: Channel, start: Message) -> None:
        self._channel = channel
        self._start = start
        setup = Setup.from_plain(start["setup"])
        with caching(setup.run.model.folder, setup.weight_cache):
            self._passes = _load(setup, find_device(start["device"]))
        torch.seed()  # for dropout masks of its own
        channel.send("ready")

    def handle(self, message: Message) -> None:
        hosted = self._passes.hosted
        start = self._start
        match message["kind"]:
            case "connect":
                folder = Path(start["folder"])
                self._group = Group(
                    folder, start["rank"], start["ranks"], hosted.device, nccl=message["nccl"]
                )
                self._group.connect()
            case "compute":
                self._group.broadcast(hosted.flat)
                self._compute(message)
            case "reduce":
                self._group.reduce(hosted.gradient())
                hosted.reset_gradient()

    def _compute(self, message: Message) -> None:
        started_s = time.perf_counter()
        share = batch_from_plain(message["share"])
        self._passes.hosted.module.train(message["training"])
        loss = self._passes.compute(share, message["samples"], gradient=message["gradient"])
        self._channel.send("computed", loss=loss, seconds=time.perf_counter() - started_s)


def _load(setup: Setup, device: str) -> Passes:
    run = setup.run
    if setup.sample_shape is None:
        task = TextTask(run, None)
        module = with_streaming(run, task.build(setup.seed), device, setup.spare_bytes)
        at_once = task.at_once
    else:
        module = model_kind(run.model).build_classifier(setup.sample_shape, setup.seed)
        at_once = None
    hosted = HostedModule(module, NoOptimizer, device=device)
    if run.training.rehearsal:
        task.prepare(hosted.module)
    loss = task.loss if setup.sample_shape is None else classification_loss
    acceleration = Acceleration(run, hosted, setup.speedups, setup.spare_bytes)
    microbatches = Microbatches(
        run, hosted, at_once, setup.spare_bytes, is_mixed=acceleration.is_mixed
    )
    return Passes(hosted, microbatches, loss, acceleration)

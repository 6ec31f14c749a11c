"""The same stages behind hivemind's own Server and RemoteExpert: `python -m benchmarks.pipeline.hivemind serve RUN STAGE`, or `train RUN AT...`.

Shares with ours the modules alone. Each server has a thread, as each daemon has; a step is taken after as many sequences.
"""

from __future__ import annotations

import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

os.environ.setdefault("HIVEMIND_MEMORY_SHARING_STRATEGY", "file_descriptor")
import torch
from hivemind import DHT
from hivemind.moe.client.expert import RemoteExpert
from hivemind.moe.client.remote_expert_worker import RemoteExpertWorker
from hivemind.moe.expert_uid import ExpertInfo
from hivemind.moe.server.module_backend import ModuleBackend
from hivemind.moe.server.server import Server
from hivemind.p2p import PeerID
from hivemind.utils.tensor_descr import BatchTensorDescriptor
from torch import Tensor, nn

from benchmarks.workers import answer_line
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.pipeline.trainer.data import load_dataset

HANDLERS: Final = 2
"""Connection handlers: processes of each server."""
IN_FLIGHT: Final = 6
"""Microbatches: two for each stage."""
FAILURES_MAX: Final = 5
"""Of a turn; a microbatch that has failed is sent again, and its time counts."""
MAX_BATCH: Final = 8
"""Sequences that a server computes together: a microbatch."""


class Last(nn.Module):
    """The last stage as an expert: its output are losses."""

    def __init__(self, stage: Any) -> None:
        super().__init__()
        self.stage = stage

    def forward(self, x: Tensor, targets: Tensor) -> Tensor:
        losses: Tensor = self.stage.loss(x, targets)
        return losses


class Backend(ModuleBackend):  # type: ignore[misc]  # hivemind has no types
    """Steps after a whole batch, not after each backward."""

    def __init__(self, *args: Any, batch: int, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._batch = batch
        self._seen = 0

    def on_backward(self, batch_size: int) -> None:
        self._seen += batch_size
        if self._seen >= self._batch:
            self._seen = 0
            super().on_backward(batch_size)


def serve(run: RunSpec, stage: int) -> None:
    """Host one stage until the input ends."""
    pipeline = pipeline_of(run)
    stages = pipeline.stages
    model = pipeline.model
    module: nn.Module = build_stage(model, stages, stage, run.seed)
    tokens = BatchTensorDescriptor(model.context, dtype=torch.int64)
    schema = [tokens if stage == 0 else BatchTensorDescriptor(model.context, model.width)]
    if stage == stages - 1:
        module = Last(module)
        schema.append(tokens)
    backend = Backend(
        f"stage.{stage}",
        module,
        optimizer=torch.optim.AdamW(module.parameters(), lr=pipeline.optimizer.lr),
        args_schema=tuple(schema),
        batch=run.training.batch,
        max_batch_size=MAX_BATCH,
    )
    dht = DHT(start=True, host_maddrs=["/ip4/127.0.0.1/tcp/0"])
    server = Server(
        dht, {backend.name: backend}, num_connection_handlers=HANDLERS, device="cpu", start=True
    )
    server.ready.wait()
    answer_line({"address": str(dht.get_visible_maddrs()[0]), "peer": dht.peer_id.to_base58()})
    for _ in sys.stdin:
        answer_line({})
    server.shutdown()
    dht.shutdown()


def train(run: RunSpec, servers: list[dict[str, str]]) -> None:
    """Send microbatches through the stages, and say how many a second when asked."""
    dht = DHT(
        initial_peers=[server["address"] for server in servers],
        start=True,
        host_maddrs=["/ip4/127.0.0.1/tcp/0"],
    )
    p2p = RemoteExpertWorker.run_coroutine(dht.replicate_p2p())
    *stages, last = [
        RemoteExpert(ExpertInfo(f"stage.{index}", PeerID.from_base58(server["peer"])), p2p)
        for index, server in enumerate(servers)
    ]
    dataset = load_dataset(run)

    def microbatch(index: int) -> None:
        batch = dataset.training_batch(index, 0)
        x, targets = (
            torch.frombuffer(data, dtype=torch.uint8).view(batch.spec.shape).long()
            for data in (batch.inputs, batch.targets)
        )
        for stage in stages:
            x = stage(x)
        last(x, targets).mean().backward()

    done = 0

    def until(end_s: float) -> None:
        nonlocal done
        failed = 0
        while time.monotonic() < end_s:
            try:
                microbatch(done)
            except RuntimeError:  # now and then a large answer comes cut short
                failed += 1
                if failed > FAILURES_MAX:
                    raise
                continue
            done += 1

    answer_line({})
    with ThreadPoolExecutor(IN_FLIGHT) as pool:
        for line in sys.stdin:
            seconds = json.loads(line)["seconds"]
            before = done
            began_s = time.monotonic()
            for future in [pool.submit(until, began_s + seconds) for _ in range(IN_FLIGHT)]:
                future.result()
            answer_line({"microbatches_per_second": (done - before) / (time.monotonic() - began_s)})
    dht.shutdown()


if __name__ == "__main__":
    torch.set_num_threads(1)
    spec = read_run_file(Path(sys.argv[2]))
    if sys.argv[1] == "serve":
        serve(spec, int(sys.argv[3]))
    else:
        train(spec, [json.loads(text) for text in sys.argv[3:]])

"""Hosts and calls experts from a user's script: the `moe` mode without a built-in model.

    script's thread                             trio thread
    Server(swarm, {...})      -- host ------->    ExpertPeer, as in the daemon
    RemoteMixtureOfExperts    -- calls ------>    the network behind it

Experts run on a node thread. The layer and the rest of the model run on the script's thread.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeAlias

import torch
import trio
from torch import Tensor, nn

from murmura.moe.calls.network import Answered, ExpertNetwork
from murmura.moe.calls.peer import ExpertPeer, PeerSettings
from murmura.moe.calls.server import ROWS_MAX, Expert
from murmura.moe.planning.info import MODE
from murmura.moe.table import call_figures
from murmura.protocols.frames import Limits
from murmura.protocols.moe.uid import ExpertUID, Grid
from murmura.protocols.run import RunSpec, ScriptExpertsSpec, run_from_plain
from murmura.protocols.status.moe import MoeSection
from murmura.swarm.mode import ExportRefusedError, Progress, RunContext
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.hosting.optimizers import FlatOptimizer, MakeOptimizer, TorchOptimizer
from murmura.swarm.runtime.hosting.torch_state import state_form
from murmura.swarm.runtime.presence import Presence
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.part import Part

CLIP_NORM: Final = 1.0
"""Gradient norm limit for each expert step, since any member can send a gradient."""

MakeTorchOptimizer: TypeAlias = Callable[[Any], torch.optim.Optimizer]
"""Parameters -> any optimizer of torch.optim."""


def experts_run(
    name: str,
    layers: Mapping[str, Sequence[int]],
    *,
    width: int,
    floor_s: float = 2.0,
    **settings: Any,
) -> RunSpec:
    """Create a run specification for scripts that host and call experts.

    Args:
      layers: The grid of each layer, such as `{"ffn": (16, 16)}`, whose experts have names such as
        `ffn.3.7`.
      width: An expert's input and output have the shape `(rows, width)`.
      floor_s: Minimum timeout of a call, in seconds.
      settings: Keys of the `[moe]` table, such as `refresh_s` and `announced_s`.

    Raises:
      SchemaError: If a value is invalid.
    """
    return run_from_plain(
        {
            "name": name,
            "mode": MODE,
            "data": {"kind": "script"},
            "model": {
                "kind": "script-experts",
                "width": width,
                "layers": {layer: list(sizes) for layer, sizes in layers.items()},
            },
            "training": {"evaluate_every": 0},
            "deadlines": {"floor_s": floor_s},
            MODE: settings,
        }
    )


def grid_of(run: RunSpec, layer: str) -> Grid:
    """Return a layer's grid. Raises ValueError."""
    model = run.model.require(ScriptExpertsSpec)
    sizes = model.layers.get(layer)
    if sizes is None:
        raise ValueError(
            f"the run {run.name} has no layer {layer!r}, only {', '.join(model.layers)}"
        )
    return Grid(layer, sizes)


def uid_of(run: RunSpec, text: str) -> ExpertUID:
    """Parse an expert's name. Raises ValueError if the run's grids have no such position."""
    uid = ExpertUID.from_text(text)
    grid = grid_of(run, uid.layer)
    if uid not in grid:
        raise ValueError(f"expert {text} is outside the grid of {uid.layer}, {list(grid.sizes)}")
    return uid


def flat_optimizer(make: MakeTorchOptimizer) -> tuple[MakeOptimizer, float]:
    """Return a factory of this optimizer for a flat vector, and its learning rate.

    Raises ValueError, naming the optimizer, if it cannot train a flat vector.
    """

    @functools.wraps(make, updated=())
    def with_rate(parameters: Any, lr: float) -> torch.optim.Optimizer:
        optimizer = make(parameters)
        for group in optimizer.param_groups:
            group["lr"] = lr
        return optimizer

    state_form(with_rate, like=torch.zeros(1))
    rate = float(make([nn.Parameter(torch.zeros(1))]).param_groups[0]["lr"])

    def flat(vector: Tensor, decayed_elements: int) -> FlatOptimizer:
        return TorchOptimizer(vector, with_rate)

    return flat, rate


@dataclass(frozen=True, slots=True)
class Hosting:
    """The experts that a server should host."""

    modules: Mapping[ExpertUID, nn.Module]
    optimizer: MakeOptimizer
    rate: Callable[[int], float]
    device: str


class ScriptExperts:
    """A script's handle on a moe run. Call it from script threads, except for the mode's methods."""

    def __init__(self) -> None:
        self._hosting: Hosting | None = None
        self._hosted: dict[ExpertUID, Expert] = {}
        self._peer: ExpertPeer | None = None
        self._token: trio.lowlevel.TrioToken | None = None
        self._up = threading.Event()
        self._ended = threading.Event()
        self.reason = ""
        """Why the node has ended."""
        self.width = 0
        self.epoch = 0
        """Generation of the hosted experts. The mode sets both attributes before it serves."""

    # --- the script's threads ---

    def host(self, hosting: Hosting, *, wait_s: float) -> None:
        """Start hosting these modules. Raises RuntimeError, or a module's error on a row of zeros."""
        peer = self._wait_for_peer(wait_s)
        self._hosting = hosting
        trio.from_thread.run(self._host_all, peer, trio_token=self._token)

    def network(self, grid: Grid, *, wait_s: float) -> ExpertNetwork:
        """Return the network for a layer. Raises RuntimeError if it is not up in time."""
        peer = self._wait_for_peer(wait_s)
        self._in_loop(lambda: peer.watch([grid]))
        return _Network(self)

    def alive(self, grid: Grid) -> Sequence[ExpertUID]:
        """Return the experts of a layer that are known to be alive."""
        found: Sequence[ExpertUID] = self._in_loop(
            lambda: self.peer.view.alive(grid, trio.current_time())
        )
        return found

    def wait_ended(self, timeout_s: float | None) -> bool:
        return self._ended.wait(timeout_s)

    @property
    def hosted(self) -> Mapping[ExpertUID, Expert]:
        return self._hosted

    @property
    def peer(self) -> ExpertPeer:
        """Raises RuntimeError when the network has ended."""
        if self._peer is None:
            raise RuntimeError(f"the node has stopped: {self.reason or 'it is restarting'}")
        return self._peer

    def end(self, reason: str) -> None:
        """Record that the node has stopped."""
        self.reason = reason
        self._peer = None
        self._ended.set()
        self._up.set()

    def _wait_for_peer(self, wait_s: float) -> ExpertPeer:
        if not self._up.wait(wait_s):
            raise RuntimeError(f"could not join the run within {wait_s:.0f} s")
        return self.peer

    def _in_loop(self, fn: Callable[[], Any]) -> Any:
        return trio.from_thread.run_sync(fn, trio_token=self._token)

    # --- the event loop ---

    def rate(self, version: int) -> float:
        return self._hosting.rate(version) if self._hosting is not None else 0.0

    async def serve(self, peer: ExpertPeer) -> None:
        """Serve through this peer until cancelled. Previously hosted experts resume with their state."""
        self._token = trio.lowlevel.current_trio_token()
        for expert in self._hosted.values():
            peer.server.put(expert)
        if self._hosted:
            peer.announce()
        self._peer = peer
        self._up.set()
        try:
            await trio.sleep_forever()
        finally:
            self._up.clear()
            self._peer = None

    async def _host_all(self, peer: ExpertPeer) -> None:
        hosting = self._hosting
        assert hosting is not None
        for uid, module in hosting.modules.items():
            self._hosted[uid] = await peer.host(
                uid,
                lambda module=module: module,  # type: ignore[misc]
                hosting.optimizer,
                row=(self.width,),
                generation=self.epoch,
                device=hosting.device,
            )


class _Network:
    """Delegates to the network of the currently running peer."""

    def __init__(self, part: ScriptExperts) -> None:
        self._part = part

    def find(
        self, grid: Grid, scores: Sequence[Sequence[float]], *, beam: int
    ) -> Sequence[ExpertUID]:
        return self._part.peer.network.find(grid, scores, beam=beam)

    def forward(
        self, requests: Sequence[tuple[ExpertUID, Tensor]], *, out_row: tuple[int, ...]
    ) -> Sequence[Answered | None]:
        return self._part.peer.network.forward(requests, out_row=out_row)

    def backward(
        self, requests: Sequence[tuple[Answered, Tensor, Tensor]]
    ) -> Sequence[Tensor | None]:
        return self._part.peer.network.backward(requests)

    def wrong(self, answered: Answered, reason: str) -> None:
        self._part.peer.network.wrong(answered, reason)


class ScriptExpertsMode:
    """The mode of a script's node in a run whose experts are defined by scripts."""

    name = MODE
    batch_max = ROWS_MAX

    def __init__(self, context: RunContext, part: ScriptExperts) -> None:
        self._context = context
        self._model = context.run.model.require(ScriptExpertsSpec)
        self._part = part
        part.width = self._model.width
        self._peer: ExpertPeer | None = None
        self._presence = Presence(context.host, context.directory, context.run.run_id, MODE)

    @property
    def limits(self) -> Limits:
        rows_bytes = ROWS_MAX * self._model.width * 8
        return Limits(
            header_bytes_max=64 * 1024, body_bytes_max=min(1 << 28, 2 * rows_bytes), tensors_max=2
        )

    def wire(self) -> Mapping[str, Endpoint]:
        return self._peer.wire() if self._peer is not None else {}

    async def run(
        self, resources: Resources, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        context = self._context
        self._part.epoch = int(context.unix_s() * 1000)
        peer = self._peer = ExpertPeer(
            me=context.me,
            run=context.run.run_id,
            directory=context.directory,
            caller=resources.caller,
            compute=resources.compute,
            unix_s=context.unix_s,
            rate=self._part.rate,
            settings=PeerSettings.of_run(context.run, clip_norm=CLIP_NORM),
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._presence.run)
            self._presence.announce(b"\x80")  # an empty map
            await nursery.start(peer.run)
            task_status.started()
            context.lifecycle.has_state(self.name, "hosting and calling experts")
            await self._part.serve(peer)

    async def drain(self, deadline_s: float) -> None:
        """Withdraw the announcements. Calls in flight are still served."""
        if self._peer is None:
            return
        with trio.move_on_after(deadline_s):
            self._peer.announcer.announce({})
            await self._peer.announcer.write()
            await self._presence.withdraw()

    def progress(self) -> Progress:
        """No step is ever due, because experts step only when a script calls them."""
        role = f"{len(self._part.hosted)} experts"
        return Progress(in_run=self._peer is not None, role=role, resting=True)

    def detail(self) -> MoeSection:
        peer = self._peer
        if peer is None:
            return {}
        now_s = trio.current_time()
        grids = [Grid(layer, sizes) for layer, sizes in self._model.layers.items()]
        status: MoeSection = {
            "experts": sum(map(len, grids)),
            "experts_alive": sum(len(peer.view.alive(grid, now_s)) for grid in grids),
            "experts_hosted": len(peer.server.experts),
        }
        return {**status, **call_figures(peer)}

    def parts(self) -> Sequence[Part]:
        return ()

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        raise ExportRefusedError(
            "experts hosted by a script cannot be exported: save the modules in the script"
        )

"""Host and call custom experts with `murmura.Server` and `murmura.RemoteMixtureOfExperts`.

Example:
    with murmura.join(invite) as swarm:
        adam = functools.partial(torch.optim.Adam, lr=1e-3)
        server = murmura.Server(swarm, {"ffn.0.1": module}, optimizer=adam)
        layer = murmura.RemoteMixtureOfExperts(swarm, "ffn", k=4)
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Final, Literal

import torch
from torch import nn

from murmura.moe.script import (
    Hosting,
    MakeTorchOptimizer,
    ScriptExperts,
    ScriptExpertsMode,
    flat_optimizer,
    grid_of,
    uid_of,
)
from murmura.moe.trunk import layer as moe_layer
from murmura.node.commands.script.join import Swarm
from murmura.node.errors import ConfigError, NodeError
from murmura.protocols.moe.settings import COMPETE_CHALLENGERS, COMPETE_SHARE, Router, Scores
from murmura.protocols.moe.uid import Grid
from murmura.protocols.run import RunSpec, ScriptExpertsSpec

WAIT_S: Final = 60.0
_LOOK_S: Final = 0.1


class Server:
    """Hosts and trains modules as experts on a background thread until the swarm is closed.

    The server takes ownership of each module and transparently moves its parameters into a
    contiguous buffer. An expert takes one optimizer step per batch of gradients, with the gradient
    norm clipped to 1. You can read the parameters at any time, but must not modify them before
    leaving the swarm.

    Args:
      swarm: An open `Swarm`.
      experts: Mapping from expert names, such as `ffn.3.17`, to modules with input and output shape
        `(rows, width)`. If two servers host the same name, callers use the one that started later.
      optimizer: Callable that creates a `torch.optim` optimizer from parameters, such as
        `functools.partial(torch.optim.Adam, lr=1e-3)`. Optimizers that operate on whole matrices
        (Muon, Adafactor), need a closure (LBFGS) or need sparse gradients are rejected.
      schedule: Maps an expert's step number to a learning rate multiplier. Defaults to a constant
        1.
      device: Device on which the experts run.
      wait_s: Timeout in seconds for hosting to start.

    Raises:
      NodeError: If the run does not define these experts, the optimizer or a module is unsupported,
        or the run cannot be joined.
    """

    def __init__(
        self,
        swarm: Swarm,
        experts: Mapping[str, nn.Module],
        *,
        optimizer: MakeTorchOptimizer,
        schedule: Callable[[int], float] = lambda step: 1.0,
        device: str = "cpu",
        wait_s: float = WAIT_S,
    ) -> None:
        run = _run_of(swarm)
        try:
            modules = {uid_of(run, name): module for name, module in experts.items()}
            make, rate = flat_optimizer(optimizer)
        except (ValueError, TypeError) as error:
            raise ConfigError(str(error)) from error
        self._part = _part_of(swarm)
        if self._part.hosted:
            raise NodeError("this script has a server already", "give one server all experts")
        try:
            self._part.host(
                Hosting(modules, make, lambda step: rate * schedule(step), device), wait_s=wait_s
            )
        except (RuntimeError, ValueError, TypeError) as error:
            raise NodeError(f"the experts cannot be hosted: {error}") from error
        _check_shapes(self._part, run)

    def wait(self, seconds: float | None = None) -> None:
        """Block until `seconds` have elapsed, the node stops or Ctrl-C is pressed."""
        self._part.wait_ended(seconds)

    @property
    def steps(self) -> dict[str, int]:
        """The number of optimizer steps taken by each expert, keyed by name."""
        return {str(uid): expert.hosted.version for uid, expert in self._part.hosted.items()}


class RemoteMixtureOfExperts(moe_layer.RemoteMixtureOfExperts):
    """A mixture-of-experts layer whose experts are hosted by other peers' scripts.

    This is a regular `nn.Module` that runs in the calling thread. Its only parameters are the
    gate's; train them with the rest of the model. `layer.balance` holds the load-balancing loss of
    the last forward pass. Add it to your loss with a small weight, such as 0.01.

    The forward pass raises `murmura.moe.calls.errors.TooFewExpertsError` if rows reach fewer than `k_min`
    experts. A retry can succeed once hosts return.

    Args:
      swarm: An open `Swarm`.
      name: Name of the layer in the run.
      k: Number of experts per row.
      k_min: Minimum number of experts that must respond.
      route: `"token"` routes each row separately. `"sample"` routes each sample once, by the mean
        over its middle dimensions.
      router: `"top-k"`, `"x-moe"` or `"compete"`. With `"compete"`, also add
        `layer.competition_loss` to your loss, with a weight such as 0.01.
      scores: The gate's scoring function, `"product"` or `"cosine"`. `"x-moe"` ignores it.
      compete_share: Fraction of each training batch for which experts compete.
      compete_challengers: Number of random experts that compete with the gate's `k` choices.
      noise: Standard deviation of the noise added to gate scores during training.
      generator: Random number generator for the gate.
      wait_for: Number of experts to wait for before the first batch. The layer starts with the
        experts discovered by then.
      wait_s: Timeout in seconds for discovering them.

    Raises:
      NodeError: If the run has no such layer, or too few of its experts are found in time.
    """

    def __init__(
        self,
        swarm: Swarm,
        name: str,
        *,
        k: int = 4,
        k_min: int = 1,
        route: Literal["token", "sample"] = "token",
        router: Router = "top-k",
        scores: Scores = "product",
        compete_share: float = COMPETE_SHARE,
        compete_challengers: int = COMPETE_CHALLENGERS,
        noise: float = 0.0,
        generator: torch.Generator | None = None,
        wait_for: int = 1,
        wait_s: float = WAIT_S,
    ) -> None:
        run = _run_of(swarm)
        try:
            grid = grid_of(run, name)
        except ValueError as error:
            raise ConfigError(str(error)) from error
        part = _part_of(swarm)
        try:
            network = part.network(grid, wait_s=wait_s)
            _wait_for_experts(part, grid, max(k_min, wait_for), wait_s)
        except RuntimeError as error:
            raise NodeError(str(error)) from error
        super().__init__(
            network,
            grid,
            run.model.require(ScriptExpertsSpec).width,
            k=k,
            k_min=k_min,
            route=route,
            scores=scores,
            noise=noise,
            generator=generator,
            router=router,
            compete_share=compete_share,
            compete_challengers=compete_challengers,
        )


def _run_of(swarm: Swarm) -> RunSpec:
    run = swarm.run
    refusal = ConfigError(
        f"the run {run.name} is of mode {run.mode} with a {run.model.kind} model: scripts cannot host or call its experts",
        "murmura.experts_run(name, layers, width=...) creates a run for scripts that host experts",
    )
    run.model.require(ScriptExpertsSpec, refusal)
    return run


def _part_of(swarm: Swarm) -> ScriptExperts:
    def make() -> ScriptExperts:
        part = ScriptExperts()
        swarm.take_part(lambda context: ScriptExpertsMode(context, part), on_end=part.end)
        return part

    return swarm.part(ScriptExperts, make)


def _wait_for_experts(part: ScriptExperts, grid: Grid, count: int, wait_s: float) -> None:
    until_s = time.monotonic() + wait_s
    while len(part.alive(grid)) < count:
        if time.monotonic() > until_s:
            raise RuntimeError(
                f"could not find {count} experts of the layer {grid.layer} within {wait_s:.0f} s"
            )
        time.sleep(_LOOK_S)


def _check_shapes(part: ScriptExperts, run: RunSpec) -> None:
    model = run.model.require(ScriptExpertsSpec)
    for uid, expert in part.hosted.items():
        if expert.out_row != (model.width,) or expert.dtype != model.dtype:
            raise NodeError(
                f"expert {uid} returns rows of {list(expert.out_row)} {expert.dtype}, but the run {run.name} expects [{model.width}] {model.dtype}"
            )

"""Average a model with other peers by wrapping its optimizer in `murmura.Optimizer`.

Example:
    with murmura.join(invite) as swarm:
        optimizer = murmura.Optimizer(swarm, torch.optim.SGD(model.named_parameters(), lr=0.1))
        for x, y in batches:
            optimizer.zero_grad()
            loss_fn(model(x), y).backward()
            optimizer.step()
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, Protocol, TypeAlias

import torch

from murmura.node.commands.script.join import Swarm
from murmura.node.commands.script.ranks import check_single_rank, watch_ranks
from murmura.node.errors import ConfigError, NodeError
from murmura.node.stored.run_file.ineffective import ineffective_settings
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.run import RunSpec, ScriptDataSpec, ScriptModelSpec, SgdSpec, TrainingSpec
from murmura.protocols.run.security import SecuritySpec
from murmura.protocols.schema import SchemaError
from murmura.swarm.collective.methods import method_named
from murmura.swarm.collective.script import ScriptCollectiveMode
from murmura.swarm.gossip.script import ScriptGossipMode
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.mode import Mode, RunContext
from murmura.swarm.runtime.hosting.torch_state import closure_problem, name_of
from murmura.swarm.training.script.attached import (
    AttachedLearner,
    ScriptLearner,
    model_spec,
    named_parameters,
)
from murmura.swarm.training.script.consistency import ConsistencyMonitor
from murmura.swarm.training.script.thread import (
    WITHOUT_END,
    GroupStatus,
    NetworkEndedError,
    ScriptThread,
)
from murmura.swarm.training.script.unshared import UnsharedState

log = logging.getLogger(__name__)

Strategy: TypeAlias = GossipSpec | CollectiveSpec


class ScriptMode(Mode, Protocol):
    """A mode whose model a script trains."""

    @property
    def group_status(self) -> GroupStatus: ...

    @property
    def final_status(self) -> GroupStatus | None: ...

    @property
    def step(self) -> int: ...

    def stop(self) -> None:
        """Called after the script's last step: join a final round, and set `ScriptThread.free`."""
        ...


_MakeMode: TypeAlias = Callable[
    [RunContext, AttachedLearner, ScriptThread, ConsistencyMonitor | None], ScriptMode
]
MODES: Final[dict[str, _MakeMode]] = {
    "gossip": ScriptGossipMode,
    "collective": ScriptCollectiveMode,
}


def script_run(
    name: str,
    optimizer: torch.optim.Optimizer,
    strategy: Strategy | None = None,
    *,
    owner_key: str = "",
) -> RunSpec:
    """Create a run specification for scripts that use `murmura.Optimizer`.

    Args:
      name: Name of the run.
      optimizer: Optimizer whose parameter names, shapes and dtypes all peers must match.
      strategy: The averaging strategy. Defaults to gossip.
      owner_key: Public key, from `murmura owner`, that may change a new run's allowlist and bans
        with `murmura amend`. It is part of the run ID.

    Returns:
      A specification to pass to `murmura.join` as `run`.
    """
    strategy = strategy or GossipSpec()
    return RunSpec(
        name=name,
        mode="collective" if isinstance(strategy, CollectiveSpec) else "gossip",
        data=ScriptDataSpec(kind="script"),
        model=model_spec(optimizer),
        optimizer=SgdSpec(kind="sgd"),  # unused: the script has its own
        training=TrainingSpec(steps=WITHOUT_END, evaluate_every=0),
        security=SecuritySpec(owner_key=owner_key),
        table=strategy,
    )


def attached_run(
    name: str, model: ScriptModelSpec, strategy: Strategy | None = None, *, steps: int | None = None
) -> RunSpec:
    """Create a run specification for scripts that use `murmura.attach`.

    Args:
      name: Name of the run.
      model: Description of the model that all peers must match.
      strategy: The averaging strategy. Defaults to DiLoCo.
      steps: Length of the run, after which all peers have the same model. `None` means no limit.
    """
    strategy = strategy or _together(steps)
    training = TrainingSpec(steps=steps or WITHOUT_END, evaluate_every=0)
    if isinstance(strategy, CollectiveSpec) and strategy.recipe:
        training = replace(training, batch=1)  # the unit of work is one optimizer step
    return RunSpec(
        name=name,
        mode="collective" if isinstance(strategy, CollectiveSpec) else "gossip",
        data=ScriptDataSpec(kind="script"),
        model=model,
        optimizer=SgdSpec(kind="sgd"),  # unused, as above
        training=training,
        table=strategy,
    )


def with_shared_budget(strategy: Strategy | None, total_steps: int) -> CollectiveSpec:
    """Return the strategy of a run whose peers share `total_steps`. Raises ConfigError."""
    if not isinstance(total_steps, int) or total_steps < 1:
        raise ConfigError(f"total_steps must be a positive integer, not {total_steps!r}")
    if isinstance(strategy, GossipSpec):
        raise ConfigError("gossip runs cannot share total_steps", "use `steps`, or murmura.DiLoCo")
    strategy = strategy or CollectiveSpec()
    try:
        return replace(strategy, recipe=strategy.recipe or "fine-tuning")
    except SchemaError as error:
        raise ConfigError(
            f"a run with total_steps chooses {error.path} itself", "remove it from `strategy`"
        ) from error


def check_strategy(strategy: Strategy | None, run: RunSpec) -> None:
    """Raise ConfigError if a script asks for a different strategy than the run's, or lacks its method.

    Logs a warning for each setting that has no effect.
    """
    accepted = [None, run.table]
    if isinstance(run.table, CollectiveSpec):
        accepted.append(replace(run.table, recipe=""))  # `total_steps` adds the recipe
        try:
            method_named(run.table.method)
        except DataError as error:
            raise ConfigError(str(error), "call murmura.register_method first") from error
    if strategy not in accepted:
        raise ConfigError(
            "this strategy is not the run's", "omit `strategy`: the run defines how peers average"
        )
    for warning in ineffective_settings(run):
        log.warning("%s", warning)


def _together(steps: int | None) -> CollectiveSpec:
    """Return the default DiLoCo settings, which give even a short run about a dozen rounds.

    Rounds use plain averaging because outer momentum needs hundreds of them (benchmarks.attach).
    They wait for stragglers that are a step behind, since every contribution matters in a small
    group.
    """
    local_steps = min(30, max(1, (steps or WITHOUT_END) // 12))
    return CollectiveSpec(
        local_steps=local_steps, outer_rate=1.0, outer_momentum=0.0, gather_floor_s=5.0
    )


class Optimizer(torch.optim.Optimizer):
    """Wraps a PyTorch optimizer and averages its parameters with other peers between steps.

    The script keeps its model, whose parameters remain ordinary tensors and are updated in place.
    The constructor blocks until the initial parameters are available: the script's own, or a peer's
    if the run is in progress.

    Args:
      swarm: An open `Swarm`.
      optimizer: Any `torch.optim` optimizer except LBFGS. Parameters are identified by name if it
        was built from `model.named_parameters()`, or by index if from `model.parameters()`.
      strategy: The averaging strategy. Defaults to the run's strategy, and must match it if given.
      model: The model being optimized. If given, differences between peers in its frozen weights,
        buffers and settings are reported, as with `murmura.attach`.

    Raises:
      NodeError: If the run uses a different model, mode or strategy, or if several ranks train the
        model, which needs `murmura.attach`.
    """

    def __init__(
        self,
        swarm: Swarm,
        optimizer: torch.optim.Optimizer,
        *,
        strategy: Strategy | None = None,
        model: torch.nn.Module | None = None,
    ) -> None:
        check_single_rank(optimizer)
        _check(swarm, optimizer, strategy)
        self._optimizer = optimizer
        # What torch does for an optimizer that was pickled: hooks of its own, and no parameters to take.
        self.__setstate__({"defaults": optimizer.defaults})
        watch_ranks(self)
        learner = self._learner = ScriptLearner(optimizer)
        self._thread = ScriptThread(open_model=learner.copy_in, close_model=learner.write_back)
        self._monitor: ConsistencyMonitor | None = None
        if model is not None:
            state = UnsharedState(model, optimizer, learner.named_parameters())
            self._monitor = ConsistencyMonitor(state)
        swarm.take_part(
            lambda context: MODES[swarm.run.mode](context, learner, self._thread, self._monitor),
            on_end=self._thread.end,
            while_leaving=self._serve_leaving,
        )
        self._until_batch()

    # Groups and states are the torch optimizer's own, so that schedules and checkpoints see one optimizer.

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return self._optimizer.param_groups

    @property
    def state(self) -> Any:  # type: ignore[override]
        return self._optimizer.state

    def state_dict(self) -> dict[str, Any]:
        return self._optimizer.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._optimizer.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        raise ConfigError(
            "parameters cannot be added to a run's model", "start a new run with all of them"
        )

    def zero_grad(self, set_to_none: bool = True) -> None:
        self._optimizer.zero_grad(set_to_none=set_to_none)

    def step(self, loss: float | Callable[[], Any] | None = None) -> Any:
        """Perform one optimizer step, then any averaging that is due.

        Args:
          loss: The batch loss, for status reports, or a closure that reevaluates the model and
            returns the loss, as in `torch.optim`.
        """
        value = self._optimizer.step(loss) if callable(loss) else self._optimizer.step()
        known = value if callable(loss) else loss
        if known is not None:
            self._learner.loss = float(known)
        if self._monitor is not None:
            self._monitor.stepped()
        self._thread.batch_done()
        self._until_batch()
        return value

    def _serve_leaving(self) -> None:
        self._learner.is_idle = True
        self._thread.serve_leaving()

    def _until_batch(self) -> None:
        try:
            self._thread.until_batch()
        except NetworkEndedError as error:
            raise NodeError(f"the node has stopped: {error}") from error


def script_model(run: RunSpec, hint: str) -> ScriptModelSpec:
    """Return the model of a run that scripts train. Raises ConfigError with the hint."""
    refusal = ConfigError(
        f"the run {run.name} is of mode {run.mode} with a {run.model.kind} model, which no script trains",
        hint,
    )
    if run.mode not in MODES:
        raise refusal
    return run.model.require(ScriptModelSpec, refusal)


def _check(swarm: Swarm, optimizer: torch.optim.Optimizer, strategy: Strategy | None) -> None:
    if (problem := closure_problem(optimizer)) is not None:
        raise ConfigError(f"{name_of(type(optimizer))} cannot be used here: {problem}")
    run = swarm.run
    model = script_model(run, "murmura.script_run(name, optimizer) creates a run for scripts")
    if model.tensors is not None:
        raise ConfigError(
            f"the run {run.name} was created by murmura.attach, which compares models differently",
            "take part with murmura.attach(optimizer, swarm, model=model)",
        )
    try:
        found = model_spec(optimizer)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    if found.sha256 != model.sha256:
        raise ConfigError(
            f"the run {run.name} uses another model: {model.parameters:,} parameters, this one has {found.parameters:,}; names, shapes"
            " and dtypes must be the same",
            "build the same model as the script that started the run",
        )
    if run.mode == "collective" and named_parameters(optimizer)[0][1].dtype != torch.float32:
        raise ConfigError("the parameters of a model in a run of mode collective must be float32")
    check_strategy(strategy, run)

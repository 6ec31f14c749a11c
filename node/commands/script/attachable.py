"""Checks that an optimizer and a model are compatible with `murmura.attach` and with a run."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch

from murmura.node.commands.script.optimizer import script_model
from murmura.node.commands.script.ranks import SUPPORTED
from murmura.node.errors import ConfigError
from murmura.protocols.run import RunSpec, ScriptModelSpec
from murmura.swarm.runtime.hosting.device import free_bytes
from murmura.swarm.runtime.hosting.torch_state import closure_problem, name_of
from murmura.swarm.training.script.attached import AttachedLearner, model_spec, named_parameters
from murmura.swarm.training.script.identity import (
    Named,
    attached_spec,
    difference,
    idle_adapters,
    running_statistics,
    trained_and_frozen,
)
from murmura.swarm.training.script.tensors import FSDP_MODULE, LocalTensors

_SHARDED: Final = {"FullyShardedDataParallel": "FSDP1", "DeepSpeedEngine": "DeepSpeed"}
"""By the name of a module's class, so that none of them is imported."""
_OTHERS: Final = {
    "deepspeed": "DeepSpeed's optimizers shard or duplicate the weights",
    "ZeroRedundancyOptimizer": "its state is sharded",
    "param_groups_master": "it keeps a second copy of the weights",
    "fp32_from_fp16_groups": "it keeps a second copy of the weights",
    "fp32_from_float16_groups": "it keeps a second copy of the weights",
    "fp32_groups": "it keeps a second copy of the weights",
}
"""By package, class or attribute: optimizers whose next step would overwrite our model updates."""
_HOST_BYTES: Final = 12
"""Per trained parameter: its copy, the outer parameter and the outer momentum."""


@dataclass(frozen=True, slots=True)
class Trained:
    """The part of a model that an optimizer trains."""

    optimizer: torch.optim.Optimizer
    named: Named
    statistics: frozenset[str]
    spec: ScriptModelSpec
    """Peers must have the same spec to take part."""
    without_effect: Named
    """Frozen tensors that may differ between peers."""
    former_spec: ScriptModelSpec
    """Covers those tensors too, as in the runs of earlier releases."""
    tensors: LocalTensors

    def exceeds_memory(self) -> bool:
        return _HOST_BYTES * self.spec.parameters > free_bytes("cpu") // 2

    def learner_in(self, run: RunSpec, folder: Path | None = None) -> AttachedLearner:
        """Return the learner in this run's layout. Raises ConfigError if the run's model differs."""
        model = script_model(run, "murmura.attach(optimizer, model=model) starts a run for scripts")
        if model.tensors is None:
            return self._learner_of_optimizer(run, model, folder)
        if model.sha256 != self.former_spec.sha256 and (problem := difference(model, self.spec)):
            raise ConfigError(
                f"the run {run.name} uses another model: {problem}",
                "build the same model as the script that started the run",
            )
        return AttachedLearner(
            self.optimizer,
            self.named,
            statistics=self.statistics,
            tensors=self.tensors,
            folder=folder,
        )

    def _learner_of_optimizer(
        self, run: RunSpec, model: ScriptModelSpec, folder: Path | None
    ) -> AttachedLearner:
        """For runs from murmura.script_run, whose peers use the optimizer's tensor order and dtype."""
        try:
            same = model_spec(self.optimizer).sha256 == model.sha256
        except ValueError as error:
            raise ConfigError(str(error)) from error
        if not same:
            raise ConfigError(
                f"the run {run.name} was created for murmura.Optimizer, with another model, or other names or dtypes",
                "murmura.attach(optimizer, model=model) starts a run that compares only names and shapes",
            )
        named = named_parameters(self.optimizer)
        return AttachedLearner(
            self.optimizer, named, dtype=named[0][1].dtype, tensors=self.tensors, folder=folder
        )


def innermost(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Return the optimizer that does the steps: accelerate's wrapper counts those that it skips, too.

    Raises ConfigError for one whose weights are not the model's.
    """
    while True:
        kind = type(optimizer)
        for mark, reason in _OTHERS.items():
            if mark in (kind.__module__.partition(".")[0], kind.__name__) or hasattr(
                optimizer, mark
            ):
                raise ConfigError(f"{name_of(kind)} cannot take part: {reason}", SUPPORTED)
        inner: Any = getattr(optimizer, "optimizer", None)
        if not hasattr(inner, "param_groups"):
            return optimizer
        optimizer = inner


def trained_by(
    optimizer: torch.optim.Optimizer,
    model: torch.nn.Module,
    *,
    statistics: bool,
    tensors: LocalTensors | None = None,
) -> Trained:
    """Check that the optimizer can take part, and describe what it trains. Raises ConfigError."""
    if (problem := closure_problem(optimizer)) is not None:
        raise ConfigError(f"{name_of(type(optimizer))} cannot be used here: {problem}")
    kinds = {base.__name__ for module in model.modules() for base in type(module).__mro__}
    if sharded := next((name for kind, name in _SHARDED.items() if kind in kinds), None):
        raise ConfigError(f"this model is sharded by {sharded}, which is not supported", SUPPORTED)
    try:
        trained, frozen = trained_and_frozen(model, optimizer)
    except ValueError as error:
        raise ConfigError(
            str(error), "give attach the model that the optimizer was made for"
        ) from error
    for tensor, parameter in trained:
        is_foreign = hasattr(parameter, "placements") and FSDP_MODULE not in kinds
        if is_foreign or parameter.is_meta or not parameter.numel():
            raise ConfigError(
                f"{tensor} is sharded or offloaded by DeepSpeed, FSDP1 or another unsupported means",
                SUPPORTED,
            )
        if not parameter.is_floating_point():
            raise ConfigError(
                f"{tensor} is {parameter.dtype}: only real-valued parameters can be averaged"
            )
    averaged = running_statistics(model) if statistics else []
    everything = [*trained, *averaged]
    tensors = tensors or LocalTensors(optimizer)
    idle = idle_adapters(frozen, tensors.read)
    effective = [(name, parameter) for name, parameter in frozen if name not in idle]
    spec = attached_spec(everything, effective, tensors.read)
    former_spec = attached_spec(everything, frozen, tensors.read) if idle else spec
    statistic_names = frozenset(dict(averaged))
    return Trained(
        optimizer, everything, statistic_names, spec, [*idle.items()], former_spec, tensors
    )

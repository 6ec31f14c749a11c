"""How a model has been trained, for its card and for the runs that continue from it."""

from __future__ import annotations

from murmura.protocols.run.model import LINEAGE_MAX, Ancestor
from murmura.protocols.run.spec import RunSpec


def hyperparameters(run: RunSpec) -> dict[str, str]:
    """Return the settings that decide the result, by their usual names."""
    training = run.training
    optimizer = run.optimizer
    trained = "all weights"
    if lora := run.model.lora:
        experts = f" ({lora.expert_rank} for each expert)" if lora.expert_rank else ""
        trained = f"LoRA of rank {lora.rank}{experts} and alpha {lora.alpha:g}"
    return {
        "objective": run.objective.description,
        "trained": trained,
        "steps": str(training.steps),
        "batch size": str(training.batch),
        "context length": str(run.model.context),
        "optimizer": optimizer.kind,
        "peak learning rate": f"{optimizer.lr:g}",
        "schedule": optimizer.schedule,
        "warmup steps": str(optimizer.warmup_steps),
        "weight decay": f"{optimizer.weight_decay:g}",
        "seed": str(run.seed),
    }


def lineage_after(run: RunSpec, step: int) -> tuple[Ancestor, ...]:
    """Return the `model.lineage` of a run that continues from this one."""
    settings = "; ".join(f"{name}: {value}" for name, value in hyperparameters(run).items())
    own = Ancestor(name=run.name, run=str(run.run_id), step=step, settings=settings)
    return (*run.model.lineage, own)[-LINEAGE_MAX:]

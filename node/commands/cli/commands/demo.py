"""`murmura demo`."""

from __future__ import annotations

from pathlib import Path
from typing import Final, Literal

import click

from murmura.node.commands.cli.options import json_option

_PLANTS: Final = {
    "double-count": "pipeline",
    "no-correction": "gossip",
    "weak-outer-step": "collective",
    "no-backups": "moe",
}
"""Injected bug -> the mode whose demo must detect it."""
_SLOWS_LEARNING: Final = ("no-correction", "weak-outer-step")


@click.command()
@json_option
@click.option(
    "--mode",
    type=click.Choice(["pipeline", "gossip", "collective", "moe"]),
    default="pipeline",
    show_default=True,
    help="Training mode.",
)
@click.option("--data", metavar="PATH", default="", help="Train on this text file or directory.")
@click.option(
    "--dtype",
    type=click.Choice(["float32", "float64"]),
    default="float32",
    show_default=True,
    help="Precision. In float64 the swarm must match single-process training to 1e-9.",
)
@click.option(
    "--steps",
    type=click.IntRange(min=10),
    metavar="N",
    help="Override the number of training steps.",
)
@click.option(
    "--plant",
    type=click.Choice(list(_PLANTS)),
    help="Inject a bug, which the demo must detect and fail on. They belong to the modes in turn:"
    " a microbatch counts twice, averages lack the variance correction, outer steps are a tenth"
    " of their size, or experts have no backups.",
)
@click.option(
    "--power-loss",
    is_flag=True,
    help="Run the power-loss scenario: kill all nodes mid-run, then resume from checkpoints.",
)
@click.option(
    "--attackers",
    type=click.IntRange(1, 3),
    metavar="N",
    help="Number of Byzantine peers: 1 of 7 in pipeline mode, or up to 3 of 8 with --mode collective.",
)
@click.option(
    "--keep",
    metavar="DIR",
    type=click.Path(file_okay=False, path_type=Path),
    help="Save the model, logs, journals and run file in DIR. By default only the model is saved, in the current directory.",
)
def command(
    *,
    as_json: bool,
    mode: str,
    data: str,
    dtype: Literal["float32", "float64"],
    steps: int | None,
    plant: str | None,
    power_loss: bool,
    attackers: int | None,
    keep: Path | None,
) -> int:
    """Train a small model on several local nodes, killing some along the way.

    Takes two to five minutes on two cores, and moe about eight, as it trains two swarms. Leaves no
    processes behind. Exits with code 0 if the result is correct, regardless of the time taken:

    pipeline: the model matches single-process training on the same batches, and every microbatch
    was counted exactly once.

    gossip: each peer's model is as good as one trained on all the data.

    collective: peers that average 4-bit updates every 30 steps end with the same model, nearly
    as good as single-process training, for a hundredth of the traffic.

    moe: no expert is lost with its host, and the loss stays close to that of an undisturbed run.
    """
    if plant and mode != _PLANTS[plant]:
        raise click.UsageError(f"--plant {plant} requires --mode {_PLANTS[plant]}")
    if steps and plant in _SLOWS_LEARNING:
        raise click.UsageError(
            f"--plant {plant} cannot be combined with --steps, which turns off the bounds on learning"
        )
    if power_loss and (mode != "pipeline" or plant):
        raise click.UsageError(
            "--power-loss requires --mode pipeline and cannot be combined with --plant"
        )
    if attackers and (mode not in ("pipeline", "collective") or plant or power_loss):
        raise click.UsageError(
            "--attackers requires --mode pipeline or collective and cannot be combined with --plant or --power-loss"
        )
    if attackers and attackers > 1 and mode == "pipeline":
        raise click.UsageError("the pipeline demo supports only --attackers 1")
    from murmura.node.commands.demo.main import run
    from murmura.node.commands.demo.result import Options

    return run(
        Options(
            mode=mode,
            data=data,
            dtype=dtype,
            steps=steps,
            plant=plant or "",
            power_loss=power_loss,
            attackers=attackers or 0,
            keep=keep,
            as_json=as_json,
        )
    )

"""`murmura generate`."""

from __future__ import annotations

from pathlib import Path

import click

from murmura.protocols.shown import shown_lines


@click.command()
@click.argument("model", type=click.Path(path_type=Path))
@click.argument("prompt", default="")
@click.option(
    "--length",
    type=click.IntRange(1, 1_000_000),
    default=400,
    show_default=True,
    metavar="BYTES",
    help="Maximum output length in bytes (not tokens).",
)
@click.option(
    "--temperature",
    type=click.FloatRange(0.0, 10.0),
    default=0.8,
    show_default=True,
    metavar="T",
    help="Sampling temperature: 0 is greedy, 1 samples from the model's distribution.",
)
@click.option(
    "--seed",
    type=click.IntRange(0, 2**63 - 1),
    default=None,
    metavar="N",
    help="Random seed, for reproducible output.",
)
def command(*, model: Path, prompt: str, length: int, temperature: float, seed: int | None) -> None:
    """Generate text from PROMPT with MODEL.

    MODEL is the output of `murmura export` or a `save_pretrained` directory.
    """
    from murmura.node.host.container import cores_available
    from murmura.swarm.hosting.threads import load_torch

    load_torch(
        cores_available()
    )  # first of all: beside a node that trains, threads that spin are many times slower
    from murmura.node.run.model import open_model

    opened = open_model(model)
    click.echo(prompt, nl=False)
    for piece in opened.written(prompt, length=length, temperature=temperature, seed=seed):
        # What a model has learned to write may be anything, escape sequences included.
        click.echo(shown_lines(piece), nl=False)
    click.echo()

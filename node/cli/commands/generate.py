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
    help="Bytes to write.",
)
@click.option(
    "--temperature",
    type=click.FloatRange(0.0, 10.0),
    default=0.8,
    show_default=True,
    help="0 always takes the likeliest, 1 follows the model's own odds.",
)
@click.option(
    "--seed", type=click.IntRange(0, 2**63 - 1), default=None, help="One seed gives one text."
)
def command(*, model: Path, prompt: str, length: int, temperature: float, seed: int | None) -> None:
    """Let MODEL, which `murmura export` wrote, go on with PROMPT. A folder of `save_pretrained` will do as well."""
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

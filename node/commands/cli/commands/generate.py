"""`murmura generate`."""

from __future__ import annotations

from pathlib import Path

import click

from murmura.node.commands.cli.model_options import seed_option, temperature_option
from murmura.node.commands.cli.options import announce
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
@temperature_option
@seed_option
def command(
    *, model: Path, prompt: str, length: int, temperature: float | None, seed: int | None
) -> None:
    """Generate text from PROMPT with MODEL.

    MODEL is the output of `murmura export` or a `save_pretrained` directory.
    """
    from murmura.node.machine.host.container import cores_available
    from murmura.swarm.runtime.hosting.threads import load_torch

    announce("Loading the model")
    load_torch(
        cores_available()
    )  # do this first: next to a training node, spinning threads are many times slower
    from murmura.node.commands.results.model_file import open_model

    opened = open_model(model, "cpu")
    click.echo(prompt, nl=False)
    for piece in opened.written(prompt, length=length, temperature=temperature, seed=seed):
        # Model output is untrusted and may contain escape sequences.
        click.echo(shown_lines(piece), nl=False)
    click.echo()

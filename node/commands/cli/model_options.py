"""What `murmura chat`, `serve`, `eval` and `generate` share."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import (
    F,
    FiniteRange,
    announce,
    last_option,
    node_options,
    print_note,
    run_option,
)
from murmura.node.errors import NodeError
from murmura.protocols.shown import shown

if TYPE_CHECKING:
    from murmura.node.machine.host.config import EffectiveSettings
    from murmura.swarm.inputs.inference.source import Source

temperature_option = click.option(
    "--temperature",
    type=FiniteRange(0.0, 10.0),
    metavar="T",
    help="Sampling temperature: 0 is greedy. [default: the model's, or 0.8]",
)
seed_option = click.option(
    "--seed",
    type=click.IntRange(0, 2**63 - 1),
    default=None,
    metavar="N",
    help="Random seed, for reproducible output.",
)

expert_option = click.option(
    "--expert",
    default="",
    metavar="NAME",
    help="In a run of routed experts: use this one, or `base`, instead of routing.",
)


def model_options(function: F) -> F:
    """Add the arguments of `load_source`."""
    model = click.argument("model", required=False, type=click.Path(path_type=Path))
    draft = click.option(
        "--draft",
        metavar="MODEL",
        help="For a running pipeline: a small model with the same vocabulary, as a directory or a"
        " Hub name. It guesses ahead on this machine, so that one trip yields several tokens.",
    )
    function = last_option(draft(compute_options(node_options(function))))
    return model(run_option(expert_option(function)))


def compute_options(function: F) -> F:
    """Add --threads, --device and --trust-chat-template."""
    for add in (
        click.option(
            "--threads", type=click.IntRange(1, 1024), metavar="N", help="Compute threads."
        ),
        click.option(
            "--device", metavar="NAME", help="Compute device: auto, cpu, mps, cuda or cuda:N."
        ),
        click.option(
            "--trust-chat-template",
            is_flag=True,
            help="Execute the model's Jinja chat template where the run's format is insufficient.",
        ),
    ):
        function = add(function)
    return function


def load_settings(node: ChosenNode, **flags: str | int | None) -> EffectiveSettings:
    """Read the node's settings with these flags, and load torch with its threads. Raises NodeError."""
    from murmura.node.machine.host.container import cores_available
    from murmura.swarm.runtime.hosting.threads import load_torch

    settings = node.settings(**flags)
    load_torch(settings.config.threads or cores_available())
    return settings


def load_source(
    *,
    model: Path | None,
    expert: str,
    device: str | None,
    threads: int | None,
    trust_chat_template: bool,
    node: ChosenNode,
    draft: str | None = None,
    last: bool = False,
) -> Source:
    """Open the model and describe it on stderr. Raises NodeError."""
    if model is not None and draft is not None:
        raise click.UsageError("--draft is for the stages of a running pipeline, not for an export")
    if model is not None and last:
        raise click.UsageError("--last is for a run, not for an export")
    settings = load_settings(node, device=device, threads=threads)
    announce("Loading the model")
    from murmura.node.commands.results.source import open_source

    source = open_source(
        model and model.expanduser(),
        settings,
        print_note,
        trust_template=trust_chat_template,
        expert=expert,
        last=last,
    )
    if draft is not None:
        source = _drafted(source, draft, settings.config.device)
    click.echo(f"{shown(source.name)}: {shown(source.description)}", err=True)
    if source.model.render is None:
        click.echo("There is no chat format, so the model continues messages as text.", err=True)
    if source.has_unused_template and source.model.render is None:
        click.echo("If you trust the model's source, --trust-chat-template uses its own.", err=True)
    return source


def _drafted(source: Source, draft: str, device: str) -> Source:
    from murmura.node.commands.create.hub import model_on_disk
    from murmura.node.commands.results.draft import with_draft
    from murmura.node.commands.results.source import explained_errors

    with explained_errors("load", NodeError("there is not enough memory for the draft model")):
        return with_draft(source, lambda: Path(model_on_disk(draft)), device, print_note)

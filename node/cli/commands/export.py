"""`murmura export`."""

from __future__ import annotations

from pathlib import Path

import click

from murmura.node.cli.options import connect, json_option, node_options, print_json
from murmura.node.cli.render import start_table
from murmura.node.errors import NotRunningError

_EXPORT_S = 600.0


@click.command()
@click.argument("path", type=click.Path(path_type=Path))
@click.option(
    "--checkpoint",
    is_flag=True,
    help="Mode moe: write a whole checkpoint to this node's disk as well, from which another run can begin.",
)
@click.option(
    "--consensus",
    is_flag=True,
    help="Mode gossip: write the mean of the neighbours' newest models and this peer's.",
)
@click.option(
    "--merged",
    is_flag=True,
    help="Of a run that trains adapters: write the whole model, with what they have learned in it.",
)
@json_option
@node_options
def command(
    *,
    path: Path,
    checkpoint: bool,
    consensus: bool,
    merged: bool,
    as_json: bool,
    state_dir: str | None,
    runtime_dir: str | None,
    config_file: str | None,
) -> None:
    """Write the trained model to PATH as one safetensors file, gathering stages or experts from peers; after the node has
    stopped, what it had left on the disk.

    In a run of a Hugging Face model, PATH becomes a folder that `from_pretrained` reads; adapters become one for `peft`.
    """
    flags = {"checkpoint": checkpoint, "consensus": consensus, "merged": merged}
    options = {name: True for name, given in flags.items() if given}
    places = {"state_dir": state_dir, "runtime_dir": runtime_dir, "config_file": config_file}
    try:
        with connect(**places) as client:
            where = str(path.absolute())
            answer = client.call("export", timeout_s=_EXPORT_S, path=where, **options)
    except NotRunningError:
        from murmura.node.cli.commands.checkpoints import export_last_run

        # What the others have is not to be had without a node.
        found = None if checkpoint or consensus else export_last_run(path, merge=merged, **places)
        if found is None:
            raise
        answer = {"schema_version": 1, **found}
        click.echo("no node runs here: the model as it was when the last one stopped", err=True)
    start = answer.pop("start", None)
    if as_json:
        print_json(answer if start is None else answer | {"start": start})
    else:
        facts = ", ".join(
            f"{key} {value}"
            for key, value in answer.items()
            if key not in ("schema_version", "path") and not isinstance(value, dict)
        )
        click.echo(f"{path}: {facts}")
        if start is not None:
            click.echo(start_table(start))

"""`murmura export`."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import click

from murmura.node.cli.commands.checkpoints import (
    also_option,
    best_option,
    dtype_option,
    export_last_run,
    merged_option,
    original_option,
)
from murmura.node.cli.options import connect, json_option, node_options, paths_of, print_json
from murmura.node.cli.render import start_table
from murmura.node.errors import NotRunningError
from murmura.protocols.shown import shown
from murmura.swarm.mode_info import Merge, merge_of

_SILENCE_S = 60.0


@click.command()
@click.argument("path", type=click.Path(path_type=Path))
@click.option(
    "--checkpoint",
    is_flag=True,
    help="For moe runs: also store a complete checkpoint on this node, from which a new run can start.",
)
@click.option(
    "--consensus",
    is_flag=True,
    help="For gossip runs: write the mean of this node's model and its neighbours' newest models.",
)
@click.option(
    "--personal",
    is_flag=True,
    help="If members have their own data: adapt the shared model to yours first, on this machine.",
)
@best_option
@merged_option
@original_option
@dtype_option
@also_option
@json_option
@node_options
def command(
    *,
    path: Path,
    checkpoint: bool,
    consensus: bool,
    personal: bool,
    best: bool,
    merged: bool,
    original: bool,
    dtype: str | None,
    folders: tuple[Path, ...],
    as_json: bool,
    state_dir: str | None,
    runtime_dir: str | None,
    config_file: str | None,
) -> None:
    """Write the trained model to PATH.

    Murmura's own models become one safetensors file. A Hugging Face model becomes a directory for
    `from_pretrained`, and LoRA adapters become a directory for `peft`. If PATH ends in .gguf, a
    Llama or Qwen model becomes one file for llama.cpp and ollama, with any adapters merged.

    A running node gathers stages or experts from its peers. If no node is running, the model is read
    from the last run's checkpoints, and the command fails if parts of it are on other machines.
    """
    if best and consensus:
        raise click.UsageError("--best and --consensus cannot be combined")
    merge: Merge = "original" if original else merged
    flags = {
        "checkpoint": checkpoint,
        "consensus": consensus,
        "merged": merge,
        "best": best,
        "dtype": dtype,
    }
    options = {name: value for name, value in flags.items() if value}
    places = {"state_dir": state_dir, "runtime_dir": runtime_dir, "config_file": config_file}
    if personal:
        from murmura.node.cli.personal_export import export_personal  # loads torch
        from murmura.node.host.config import load

        config = load({}, config_file=Path(config_file) if config_file else None).config
        source = {key: value for key, value in options.items() if key not in ("merged", "dtype")}
        shared = partial(export_current, options=source, folders=folders, places=places)
        answer = export_personal(
            path, paths_of(**places), config, shared, merge=merge, dtype=dtype or ""
        )
    else:
        answer = export_current(path, options, folders, places)
    for warning in answer.pop("warnings", ()):
        click.echo(shown(warning), err=True)
    start = answer.pop("start", None)
    if as_json:
        print_json(answer if start is None else answer | {"start": start})
    else:
        facts = ", ".join(
            f"{key} {value:.4g}" if key.endswith("loss") and value is not None else f"{key} {value}"
            for key, value in answer.items()
            if key not in ("schema_version", "path") and not isinstance(value, dict)
        )
        click.echo(f"{path}: {facts}")
        if start is not None:
            click.echo(start_table(start))


def export_current(
    path: Path, options: dict[str, Any], folders: tuple[Path, ...], places: dict[str, Any]
) -> dict[str, Any]:
    """Ask the running node, or read a stopped one's checkpoints. Raises NodeError."""
    try:
        with connect(**places) as client:
            where = str(path.absolute())
            return dict(
                client.call_patiently("export", silence_s=_SILENCE_S, path=where, **options)
            )
    except NotRunningError:
        if options.keys() & {"checkpoint", "consensus"}:  # both need peers
            raise
        merge, best, dtype = merge_of(options), "best" in options, options.get("dtype", "")
        found = export_last_run(path, merge=merge, best=best, dtype=dtype, also=folders, **places)
        if found is None:
            raise
        click.echo("no node is running; exported from the stored checkpoints", err=True)
        return {"schema_version": 1, **found}

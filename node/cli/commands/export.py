"""`murmura export`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from murmura.node.cli.chosen_node import ChosenNode
from murmura.node.cli.commands.checkpoints import (
    also_option,
    best_option,
    dtype_option,
    merged_option,
    original_option,
)
from murmura.node.cli.options import (
    json_option,
    node_options,
    print_json,
    print_note,
    print_warnings,
)
from murmura.node.cli.render import start_table
from murmura.node.results.opening import export_result, open_result
from murmura.swarm.mode_info import Merge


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
    help="If members have their own data: adapt the shared model to yours first, on this machine."
    " With routed experts: merge those that help on your data.",
)
@click.option(
    "--expert", default="", metavar="NAME", help="For routed experts: write only this one."
)
@click.option(
    "--merge-to",
    type=click.IntRange(1),
    metavar="N",
    help="For routed experts: merge those with the nearest keys until N are left.",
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
    expert: str,
    merge_to: int | None,
    best: bool,
    merged: bool,
    original: bool,
    dtype: str | None,
    folders: tuple[Path, ...],
    as_json: bool,
    node: ChosenNode,
) -> None:
    """Write the trained model to PATH.

    Murmura's own models become one safetensors file. A Hugging Face model becomes a directory for
    `from_pretrained`, and LoRA adapters become a directory for `peft`. If PATH ends in .gguf, a
    Llama or Qwen model becomes one file for llama.cpp, with any adapters merged, and a
    .Modelfile for ollama. Routed experts become a directory with the adapters and key of each.

    A running node gathers stages or experts from its peers. If no node is running, the model is read
    from the last run's checkpoints, and the command fails if parts of it are on other machines.
    """
    if best and consensus:
        raise click.UsageError("--best and --consensus cannot be combined")
    merge: Merge = "original" if original else merged
    flags = {
        "checkpoint": checkpoint,
        "consensus": consensus,
        "personal": personal,
        "expert": expert,
        "merge-to": merge_to,
        "merged": merge,
        "best": best,
        "dtype": dtype,
    }
    options = {name: value for name, value in flags.items() if value}
    if sum(map(bool, (personal, expert, merge_to))) > 1:
        raise click.UsageError("pass only one of --personal, --expert and --merge-to")
    answer = export_result(open_result(node.settings(), print_note, folders), path, options)
    print_warnings(answer)
    start = answer.pop("start", None)
    if as_json:
        print_json(answer if start is None else answer | {"start": start})
    else:
        facts = ", ".join(
            _fact(key, value)
            for key, value in answer.items()
            if key not in ("schema_version", "path") and not isinstance(value, dict | None)
        )
        click.echo(f"{path}: {facts}")
        if start is not None:
            click.echo(start_table(start))


def _fact(key: str, value: Any) -> str:
    if isinstance(value, list):
        return f"{key} {' '.join(map(str, value))}"
    return f"{key} {value:.4g}" if key.endswith("loss") else f"{key} {value}"

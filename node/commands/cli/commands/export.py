"""`murmura export`."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.commands.checkpoints import (
    also_option,
    best_option,
    chosen_merge,
    dtype_option,
    merged_option,
    original_option,
)
from murmura.node.commands.cli.options import (
    F,
    announce,
    json_option,
    last_option,
    node_options,
    print_json,
    print_note,
    print_warnings,
    run_option,
)
from murmura.node.commands.cli.render import start_table
from murmura.node.commands.results.opening import export_result, open_result
from murmura.node.errors import ControlError
from murmura.node.machine.host.hints import EXPORTED_RUN
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.catalogue import catalogue, handle_of
from murmura.node.stored.exports.destination import prepare_directory
from murmura.node.stored.exports.hub import Repository
from murmura.node.stored.exports.options import LESSER_MODEL
from murmura.node.stored.moved_files import follow_moves
from murmura.node.stored.replacing import make_way
from murmura.node.stored.run.last_run import addressed_run
from murmura.node.stored.run.snapshot import snapshot_path
from murmura.node.stored.run.versions import job_runs
from murmura.node.stored.runs import last_spec
from murmura.swarm.results.export.result import Result


def _arguments(function: F) -> F:
    """Add RUN and PATH. A single argument is PATH, or with --push, which writes no path, RUN."""

    @click.argument("words", nargs=-1, metavar="[RUN] PATH")
    @functools.wraps(function)
    def wrapper(*, words: tuple[str, ...], run_name: str | None, **params: Any) -> Any:
        names = list(words)
        pushes = params["push"] is not None
        if not (names or pushes):
            raise click.UsageError("Missing argument 'PATH'.")
        params["is_directory"] = not pushes and names[-1].endswith("/")
        path = None if pushes else Path(names.pop())
        names += [] if run_name is None else [run_name]
        if len(names) > 1:
            raise click.UsageError("pass at most one RUN, and either PATH or --push")
        return function(path=path, run_name=names[0] if names else None, **params)

    return wrapper  # type: ignore[return-value]


@click.command()
@_arguments
@click.option(
    "--push", metavar="REPO", help="Upload to this Hugging Face Hub repository, in place of PATH."
)
@click.option("--public", is_flag=True, help="With --push: use a public repository.")
@click.option(
    "--force",
    is_flag=True,
    help="Replace a file that this run did not write or a more complete export, or write a model"
    " that differs from the recorded final one.",
)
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
@click.option(
    "--model",
    "base",
    default="",
    metavar="DIR",
    help="Where the run's base model is now, if it has moved. The run remembers it.",
)
@best_option
@last_option
@merged_option
@original_option
@dtype_option
@also_option
@json_option
@run_option
@node_options
def command(
    *,
    path: Path | None,
    is_directory: bool,
    push: str | None,
    public: bool,
    force: bool,
    checkpoint: bool,
    consensus: bool,
    personal: bool,
    expert: str,
    merge_to: int | None,
    base: str,
    best: bool,
    last: bool,
    merged: bool | None,
    original: bool,
    dtype: str | None,
    folders: tuple[Path, ...],
    as_json: bool,
    node: ChosenNode,
) -> None:
    """Write the trained model of RUN, or of the last run, to PATH.

    Murmura's own models become one safetensors file, which is PATH/model.safetensors if PATH ends
    in a slash. A Hugging Face model becomes a directory for
    `from_pretrained`, and LoRA adapters become a directory for `peft`. If PATH ends in .gguf, a
    Llama or Qwen model becomes one file for llama.cpp, with any adapters merged, and a
    .Modelfile for ollama. Routed experts become a directory with the adapters and key of each.

    A running node gathers stages or experts from its peers. If it cannot, or is paused or stopped,
    the model is read from this node's disk, and the command fails if parts are on other machines.
    The result of a finished run is its last model, which is verified against its recorded hash, or
    an earlier one that is better beyond the noise.
    """
    if best and (consensus or last):
        raise click.UsageError(f"--best and --{'last' if last else 'consensus'} cannot be combined")
    flags = {
        "checkpoint": checkpoint,
        "consensus": consensus,
        "personal": personal,
        "expert": expert,
        "merge-to": merge_to,
        "best": best,
        "dtype": dtype,
    }
    options = {name: value for name, value in flags.items() if value}
    if (merge := chosen_merge(path, merged, original=original)) is not None:
        options["merged"] = merge
    if sum(map(bool, (personal, expert, merge_to))) > 1:
        raise click.UsageError("pass only one of --personal, --expert and --merge-to")
    if public and push is None:
        raise click.UsageError("--public requires --push")
    settings = node.settings()
    paths = settings.paths
    if paths.named_run:
        EXPORTED_RUN.set(handle_of(paths, paths.named_run))
    follow_moves(paths, addressed_run(paths), base)
    announce("Writing the model")
    result = open_result(settings, print_note, folders, last=last)
    if path is None:
        ours = None if force else job_runs(paths, addressed_run(paths))
        repository = Repository(str(push).strip(), public, ours)
        answer = _push(result, options, repository, paths, force=force)
    else:
        if is_directory and (run := last_spec(paths)):
            path = prepare_directory(path, run)
        if not force:
            _refuse_run_name(path, paths)
        if not force and (run_id := addressed_run(paths)):
            make_way(path, paths, run_id, print_note)
        answer = _export(result, path, options, force=force)
    print_warnings(answer)
    start = answer.pop("start", None)
    if as_json:
        print_json(answer if start is None else answer | {"start": start})
    else:
        answer.pop("unchecked_steps", None)  # a warning names them
        facts = ", ".join(
            _fact(key, value)
            for key, value in answer.items()
            if key not in ("schema_version", "path", "url") and not isinstance(value, dict | None)
        )
        click.echo(f"{path or answer['url']}: {facts}")
        if start is not None:
            click.echo(start_table(start))


def _export(result: Result, path: Path, options: dict[str, Any], *, force: bool) -> dict[str, Any]:
    """Even with `force`, the verified model comes first."""
    try:
        return export_result(result, path, options)
    except ControlError as error:
        if not (force and error.code == LESSER_MODEL):
            raise
    print_note("warning: writing a model that is not the run's final one, because of --force")
    return export_result(result, path, options | {"force": True})


def _push(
    result: Result, options: dict[str, Any], repository: Repository, paths: Paths, *, force: bool
) -> dict[str, Any]:
    """Upload a fresh export, so that no file of the user's can be published with it."""
    repository.check()
    with snapshot_path(paths) as scratch:
        path = scratch.with_name("model.safetensors")
        facts = _export(result, path, options, force=force)
        print_warnings(facts)
        url = repository.push(
            path if path.is_dir() else path.parent, facts["step"], facts["run_id"]
        )
    return facts | {"path": None, "url": url}


def _refuse_run_name(path: Path, paths: Paths) -> None:
    """A single argument is PATH, so the name of another run is probably a mistake."""
    entries = [entry for entry in catalogue(paths) if entry.is_called(str(path))]
    if not paths.named_run and any(e.name != str(path) == e.versioned_name for e in entries):
        raise click.UsageError(f"the version {path} needs a PATH: `murmura export RUN PATH`")
    named = [entry.run_id for entry in entries]
    if paths.named_run or not named or (last := addressed_run(paths)) is None or last in named:
        return
    raise click.UsageError(
        f"{path} names a run, but would be the path for the model of {handle_of(paths, last)}:"
        " name both, as in `murmura export RUN PATH`"
    )


def _fact(key: str, value: Any) -> str:
    if isinstance(value, list):
        return f"{key} {' '.join(map(str, value))}"
    return f"{key} {value:.4g}" if key.endswith("loss") else f"{key} {value}"

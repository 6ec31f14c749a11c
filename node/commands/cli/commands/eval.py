"""`murmura eval`."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.model_options import compute_options, expert_option, load_settings
from murmura.node.commands.cli.options import (
    F,
    announce,
    dataset_options,
    is_model_path,
    json_option,
    last_option,
    node_options,
    print_json,
    print_note,
    print_warnings,
    run_option,
)
from murmura.node.commands.create.hub import data_on_disk, model_on_disk
from murmura.node.commands.results.opening import export_result, open_result
from murmura.node.commands.results.stored_export import export_file, export_last_run
from murmura.node.errors import ConfigError, NodeError
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.result import earlier_result
from murmura.node.stored.run.snapshot import snapshot_path
from murmura.node.stored.runs import state_dir_of
from murmura.protocols.run.data import LocalFiles
from murmura.protocols.schema import SchemaError, decode
from murmura.protocols.shown import shown
from murmura.swarm.inputs.data.places import beside, names_any

_ROLES: Final = ("prompt", "answer", "rejected", "system", "messages")


def _arguments(function: F) -> F:
    """Add MODEL and DATA. A single argument is DATA, unless it is a model or a run on this machine."""

    @click.argument("model", required=False)
    @click.argument("data", required=False)
    @functools.wraps(function)
    def wrapper(*, model: str | None, data: str | None, **params: Any) -> Any:
        if model is not None and data is None and _is_data(model, params):
            model, data = None, model
        elif model is not None and data is not None and _are_swapped(model, data):
            raise click.UsageError(f"{shown(data)} is a model: MODEL comes before DATA")
        return function(model=model, data=data, **params)

    return wrapper  # type: ignore[return-value]


def _are_swapped(model: str, data: str) -> bool:
    first, second = Path(model).expanduser(), Path(data).expanduser()
    return first.exists() and not _is_model(first) and _is_model(second)


def _is_model(path: Path) -> bool:
    return is_model_path(path) or state_dir_of(path) is not None


def _is_data(word: str, params: dict[str, Any]) -> bool:
    path = Path(word).expanduser()
    if _is_model(path):
        return False
    node = ChosenNode(params["state_dir"], params["runtime_dir"], params["config_file"])
    if params["run_name"] or "/" in word or not node.has_run(word):
        return True
    if path.exists():
        print_note(f"{word} is a path here, so it is DATA; --run NAME selects a run")
    return path.exists()


@click.command()
@_arguments
@click.option(
    "--limit",
    type=click.IntRange(0),
    default=200,
    show_default=True,
    metavar="N",
    help="Evaluate a fixed sample of N rows of each split; 0 takes all.",
)
@click.option(
    "--step", type=click.IntRange(0), metavar="N", help="Take this node's checkpoint of step N."
)
@click.option(
    "--best", is_flag=True, help="Take this node's model with the lowest validation loss."
)
@last_option
@click.option(
    "--before/--no-before",
    default=True,
    help="Also score the model before tuning, and ask both general-knowledge questions. [default: on]",
)
@click.option(
    "--list",
    "lists",
    is_flag=True,
    help="Only list the held-out rows of this node's run, or of the run file that MODEL names.",
)
@click.option(
    "--max-tokens",
    type=click.IntRange(1),
    metavar="N",
    help="Maximum length of an answer. [default: twice the expected one, and at least 64]",
)
@click.option(
    "--batch",
    type=click.IntRange(1, 4096),
    default=16,
    show_default=True,
    metavar="N",
    help="Questions to answer at once. Fewer need less memory.",
)
@expert_option
@dataset_options
@json_option
@compute_options
@run_option
@node_options
def command(
    *,
    model: str | None,
    data: str | None,
    step: int | None,
    best: bool,
    last: bool,
    lists: bool,
    as_json: bool,
    **options: Any,
) -> None:
    """Ask MODEL the questions in DATA, and count the right answers before and after tuning.

    MODEL is a run's name, an export, a checkpoint file, a `save_pretrained` directory or, with DATA, a Hugging
    Face Hub name; by default it is this node's model. DATA is any dataset that `murmura new` reads;
    by default it is the data of the model's run. Plain text is scored by loss and perplexity, and
    preference pairs by how often the chosen answer is the likelier one.
    A running pipeline is evaluated through its stages, so that no machine loads the whole model.

    An answer is right if it has the expected words, the names and values of a short statement, or
    the final number; see `murmura help evaluation`.
    """
    if sum((model is not None, step is not None, best, last)) > 1:
        raise click.UsageError("pass only one of MODEL, --step, --best and --last")
    is_run_file = model is not None and model.endswith(".toml")
    if lists and (data is not None or not (model is None or is_run_file)):
        raise click.UsageError("--list takes a run file, or no argument for this node's run")
    if is_run_file and not lists:
        raise click.UsageError("a run file has no weights: name an export, or add --list")
    node: ChosenNode = options["node"]
    if model is not None and (state_dir := state_dir_of(Path(model).expanduser())):
        node = replace(node, state_dir=str(state_dir))
    files = _files(data, options)
    settings = load_settings(node, device=options["device"], threads=options["threads"])
    announce("Reading the data" if lists else "Loading the model")
    from murmura.node.commands.results.source import explained_errors

    out_of_memory = NodeError("there is not enough memory", "try `murmura eval --batch 1`")
    with explained_errors("evaluate", out_of_memory):
        if lists:
            _list(model, settings.paths, as_json=as_json)
            return
        from murmura.node.commands.evaluation.evaluating import (
            Display,
            Request,
            evaluate,
            evaluate_stages,
        )
        from murmura.node.commands.evaluation.report import report_lines

        request = Request(
            files=files,
            limit=options["limit"],
            batch=options["batch"],
            tokens_max=options["max_tokens"] or 0,
            before=options["before"],
            device=settings.config.device,
            trust_template=options["trust_chat_template"],
            expert=options["expert"],
        )
        display = Display(_say, _progress)
        is_newest = model is None and step is None and not (best or request.expert)
        is_newest = is_newest and (last or not earlier_result(settings.paths))
        result = evaluate_stages(settings.paths, request, display) if is_newest else None
        if result is None:
            with _export(model, settings, step=step, best=best, last=last) as export:
                result = evaluate(export, settings.paths, request, display)
    if as_json:
        print_json({"schema_version": 1, **result})
        return
    if result["step"] is not None:
        _say(f"{result['run']}: the weights of step {result['step']:,}")
    for line in report_lines(result):
        click.echo(line)


def _files(data: str | None, options: dict[str, Any]) -> LocalFiles | None:
    """Return where DATA is and how it is read, after fetching a Hub dataset. Raises ConfigError."""
    columns = {role: options[f"{role}_column"] for role in _ROLES}
    table = {key: options[key] for key in ("encoding", "subset", "column")}
    table["train_split"] = options["split"]
    if data is None:
        if any((table | columns).values()):
            raise click.UsageError("columns, --subset, --split and --encoding apply only to DATA")
        return None
    table["pattern"] = str(
        Path(data_on_disk(data, options["subset"], options["split"])).expanduser()
    )
    if not names_any(table["pattern"]):
        raise ConfigError(
            f"there are no files at {shown(data)}",
            "check the path; a model has to be written first, with `murmura export PATH`",
        )
    try:
        return decode(LocalFiles, table | {"columns": columns if any(columns.values()) else None})
    except SchemaError as error:
        raise ConfigError(str(error)) from error


@contextmanager
def _export(
    model: str | None, settings: EffectiveSettings, *, step: int | None, best: bool, last: bool
) -> Iterator[Path]:
    """Yield MODEL as an export, which is temporary for a checkpoint or a run. Raises NodeError."""
    named = None if model is None else Path(model_on_disk(model)).expanduser()
    if named is not None and state_dir_of(named) is None:
        yield named
        return
    paths = settings.paths
    with snapshot_path(paths) as path:
        if named is not None:
            print_warnings(export_file(path, named, paths.state_dir))
        elif step is None:
            result = open_result(settings, print_note, last=last)
            print_warnings(export_result(result, path, {"best": True} if best else {}))
        elif facts := export_last_run(path, paths, step=step):
            print_warnings(facts)
        else:
            raise NodeError("this node has no checkpoints")
        yield path


def _list(run_file: str | None, paths: Paths, *, as_json: bool) -> None:
    from murmura.node.commands.evaluation.listing import held_out_rows
    from murmura.node.commands.evaluation.report import one_line
    from murmura.node.commands.evaluation.rows import run_rows
    from murmura.node.stored.amendments.stored_run import stored_run
    from murmura.node.stored.run.last_run import addressed_run, last_data_of
    from murmura.node.stored.run.outline import with_outline
    from murmura.node.stored.run_file.reading import read_run_file

    if run_file is not None:
        file = Path(run_file).expanduser()
        with with_outline(read_run_file(file)) as run:
            rows = held_out_rows(run, run_rows(run, beside(run.data.pattern, file.parent), None))
    elif found := stored_run(paths, addressed_run(paths)):
        place = "" if found.has_own_data else last_data_of(paths, found.run_id)
        rows = held_out_rows(found, run_rows(found, place, paths.run_dir(found.run_id)))
    else:
        raise NodeError("this node has not taken part in a run", "name a run file")
    if as_json:
        print_json({"schema_version": 1, "held_out": rows})
        return
    for row in rows:
        source = f"{shown(row['source'])}: " if row["source"] else ""
        click.echo(source + one_line(row["text"]))
    if not rows:
        _say("This run holds out no rows.")


@contextmanager
def _progress(label: str, rows: int) -> Iterator[Callable[[int], None]]:
    """Draw a bar on a terminal, and otherwise print only the label."""
    with click.progressbar(length=rows, label=label, show_pos=True, file=sys.stderr) as bar:
        yield bar.update


def _say(line: str) -> None:
    click.echo(shown(line), err=True)

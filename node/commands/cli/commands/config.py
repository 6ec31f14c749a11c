"""`murmura config`: shows, changes and validates settings."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import (
    json_option,
    node_options,
    print_json,
    print_note,
    text_options,
)
from murmura.node.commands.create.draft import toml
from murmura.node.errors import ConfigError, NotRunningError
from murmura.node.machine.host.changes import CHANGEABLE
from murmura.node.machine.host.changing import parse_changes, store_changes
from murmura.node.machine.host.config import EffectiveSettings, Setting
from murmura.node.machine.host.paths import make_private_dir
from murmura.protocols.schema import encode
from murmura.protocols.shown import shown


@click.group()
def command() -> None:
    """Show or change settings, and validate run files and data."""


@command.command()
@click.option("--effective", is_flag=True, help="Also show where each value comes from.")
@json_option
@node_options
def show(*, effective: bool, as_json: bool, node: ChosenNode) -> None:
    """Print every setting with its value."""
    loaded = node.settings()
    if as_json:
        settings = {
            item.key: {"value": _shown(item), "origin": item.origin} for item in loaded.settings
        }
        print_json({"schema_version": 1, "settings": settings, "paths": _paths(loaded)})
        return
    for item in loaded.settings:
        value = _shown(item)
        line = f"# {item.key} is unset" if value is None else f"{item.key} = {toml(value)}"
        click.echo(f"{line:<48} # {item.origin}" if effective else line)
    for name, path in _paths(loaded).items():
        click.echo(f"# {name}: {path}")


@command.command(name="set", epilog=f"Settings: {', '.join(CHANGEABLE)}.")
@click.argument("key")
@click.argument("value")
@json_option
@node_options
def change(*, key: str, value: str, as_json: bool, node: ChosenNode) -> None:
    """Change the node's hours or a limit, now and for later starts.

    For example, `murmura config set schedule_hours 22:00-07:00`. Separate several values with
    commas. The value `none` restores the default, which removes a limit.
    """
    key = key.replace("-", "_")
    texts: dict[str, Any] = {key: value}
    values = parse_changes(texts)
    loaded = node.settings()
    try:
        with node.connect() as client:
            answer = client.call("configure", **texts)
        applies = "after the node restarts itself" if answer["reloads"] else "now"
        for warning in answer.get("warnings", ()):
            print_note(f"warning: {warning}")
    except NotRunningError:
        make_private_dir(loaded.paths.state_dir)
        store_changes(loaded, values)
        applies = "at the next start"
    if as_json:
        print_json({"schema_version": 1, "settings": values, "applies": applies})
    else:
        plain = encode(values[key])
        line = f"{key} is unset" if plain in (None, []) else f"{key} = {toml(plain)}"
        click.echo(f"{line}; this applies {applies}")


@command.command()
@click.argument("run_file", required=False, type=click.Path(dir_okay=False))
@json_option
@node_options
def check(*, run_file: str | None, as_json: bool, node: ChosenNode) -> None:
    """Validate the settings and, if given, RUN_FILE and its data.

    Reports the memory that each stage needs. Exits with code 78 if anything is invalid.
    """
    loaded = node.settings()
    lines: list[str] = []
    report: dict[str, Any] = {"schema_version": 1, "ok": True}
    if chosen := run_file or loaded.config.run:
        from murmura.node.modes import info_of
        from murmura.node.stored.forecast.memory import (
            check_fits,
            forecast_lines,
            forecast_reports,
            mapping_layers,
        )
        from murmura.node.stored.run.outline import with_outline
        from murmura.node.stored.run.start import start_lines
        from murmura.node.stored.run_file.reading import (
            check_data,
            check_node_options,
            data_place,
            known_here,
            options_of,
            read_run_file,
            warnings_about,
        )

        known = known_here(loaded.config, loaded.paths)
        spec = read_run_file(Path(chosen).expanduser(), known=known)
        check_node_options(spec, options_of(loaded.config))
        try:
            check_fits(spec, loaded.config)
        except ConfigError as error:
            elsewhere = (
                "to plan for other machines, use `murmura plan FILE --gpu NAME --memory SIZE`"
            )
            raise ConfigError(error.reason, f"{error.hint}; {elsewhere}") from error
        with with_outline(spec) as local:
            check_data(local, data_place(replace(loaded.config, run=str(chosen))))
        report |= {"run_name": spec.name, "run_id": str(spec.run_id), "mode": spec.mode}
        with mapping_layers(spec, loaded.config):
            began = start_lines(spec, loaded.paths.state_dir / "runs")
        report["doubts"] = warnings_about(spec)
        warned = [f"warning: {warning}" for warning in report["doubts"]]
        lines = [*warned, *began, *forecast_lines(spec, loaded.config)]
        report["nodes_to_start"] = nodes = info_of(spec.mode).nodes_to_start(spec)
        if nodes > 1:
            lines.append(f"training starts once {nodes} nodes have joined, including this one")
        report["start"] = began
        report["forecast"] = forecast_reports(spec, loaded.config)
    if loaded.config.join:
        _check_invite(loaded.config.join)
    if as_json:
        print_json(report)
    else:
        named = f"; run {shown(report['run_name'])} is {report['run_id']}" if chosen else ""
        click.echo(f"the settings are valid{named}")
        for line in lines:
            click.echo(shown(line))


@command.command(short_help="Print the [data] table of a run file.")
@click.argument("pattern")
@click.option(
    "--bytes-max", type=int, default=None, metavar="BYTES", help="Maximum amount of text to use."
)
@click.option(
    "--kind",
    type=click.Choice(["examples", "documents", "text"]),
    help="Use examples. The others are the kinds of earlier releases, and remain the default.",
)
@text_options
@click.option(
    "--files",
    "every_file",
    is_flag=True,
    help="List each file's text size and hash, to compare copies.",
)
def data(
    *,
    pattern: str,
    bytes_max: int | None,
    kind: str | None,
    encoding: str,
    column: str,
    every_file: bool,
) -> None:
    """Print the [data] section of a run file for PATTERN: a file, directory or glob.

    Comments above the section report what was read, and which files were skipped and why.

    For a run file that you write yourself, pass --kind examples. `murmura new` writes a whole one.
    """
    from murmura.node.commands.cli.data_section import (
        documents_section,
        examples_section,
        is_plain,
        text_section,
    )

    is_library = pattern.startswith("{stdlib}")
    if pattern and not is_library:
        # A service runs in a different working directory than the user.
        pattern = str(Path(pattern).expanduser().absolute())
    if kind is None and not (encoding or column or every_file):
        kind = "text" if is_library or is_plain(pattern, bytes_max=bytes_max) else None
    if kind == "examples":
        if every_file or bytes_max is not None:
            raise click.UsageError(
                "the kind examples has no limit on its size, and no list of files"
            )
        comments, table = examples_section(pattern, encoding=encoding, column=column)
    elif kind == "text":
        comments, table = text_section(pattern, bytes_max=bytes_max)
    else:
        comments, table = documents_section(
            pattern, bytes_max=bytes_max, encoding=encoding, column=column, every_file=every_file
        )
    for line in comments:
        click.echo(f"# {line}")
    click.echo("[data]")
    for key, value in table.items():
        click.echo(f"{key} = {toml(value)}")


def _check_invite(text: str) -> None:
    from murmura.protocols.network.invite import InviteError, invite_from_text

    try:
        invite_from_text(text)
    except InviteError as error:
        raise ConfigError(f"join: {error}") from error


def _shown(item: Setting) -> Any:
    if item.secret:
        return "(set)" if item.value else ""
    return list(item.value) if isinstance(item.value, tuple) else item.value


def _paths(loaded: EffectiveSettings) -> dict[str, str]:
    paths = loaded.paths
    return {
        "state_dir": str(paths.state_dir),
        "runtime_dir": str(paths.runtime_dir),
        "socket": str(paths.socket),
    }

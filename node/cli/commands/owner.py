"""`murmura owner`."""

from __future__ import annotations

from pathlib import Path

import click

from murmura.node.amendments.keys import default_key, import_key, keys_in
from murmura.node.cli.options import json_option, node_options, paths_of, print_json
from murmura.node.errors import ConfigError

_FILE = click.Path(dir_okay=False, path_type=Path)


@click.command()
@click.option("--backup", type=_FILE, help="Write the secret key to a new file.")
@click.option("--restore", type=_FILE, help="Add the key from a backup to this machine.")
@json_option
@node_options
def command(
    *,
    backup: Path | None,
    restore: Path | None,
    as_json: bool,
    state_dir: str | None,
    runtime_dir: str | None,
    config_file: str | None,
) -> None:
    """Print the public ID of this machine's owner key.

    The key signs amendments to the runs that you create. If you lose it, those runs keep training
    but cannot be changed. To hand a run over, pass the new owner's ID to `murmura amend --owner ID`.
    """
    folder = paths_of(state_dir, runtime_dir, config_file).state_dir
    key = import_key(folder, restore) if restore else default_key(folder)
    if backup:
        try:
            key.save(backup)
        except FileExistsError as error:
            raise ConfigError(f"{backup} exists already", "name a new file") from error
        click.echo(f"wrote {backup}; whoever has this file can change your runs", err=True)
    if as_json:
        print_json(
            {
                "schema_version": 1,
                "owner": str(key.peer_id),
                "keys": list(map(str, keys_in(folder))),
            }
        )
    else:
        click.echo(str(key.peer_id))

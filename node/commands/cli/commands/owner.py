"""`murmura owner`."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path

import click

from murmura.node.commands.cli.as_node_user import run_as
from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.node.errors import ConfigError
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.node_user import followed, node_user
from murmura.node.stored.amendments.keys import default_key, import_key, keys_in

_FILE = click.Path(dir_okay=False, path_type=Path)


@click.command()
@click.option("--backup", type=_FILE, help="Write the secret key to a new file.")
@click.option("--restore", type=_FILE, help="Add the key from a backup to this machine.")
@json_option
@node_options
def command(*, backup: Path | None, restore: Path | None, as_json: bool, node: ChosenNode) -> None:
    """Print the public ID of this machine's owner key.

    The key signs amendments to the runs that you create. If you lose it, those runs keep training
    but cannot be changed. To hand a run over, pass the new owner's ID to `murmura amend --owner ID`.
    """
    if user := node_user(node.paths().state_dir):
        key, keys = run_as(user, node, _keys, {"restore": restore})
    else:
        key, keys = _keys(node=node, restore=restore)
    if backup:
        try:
            if user is None:
                key.save(backup)
            else:
                target = followed(backup.parent) / backup.name
                with user.acting() if user.owns(target.parent) else nullcontext():
                    key.save(target)
        except FileExistsError as error:
            raise ConfigError(f"{backup} exists already", "name a new file") from error
        click.echo(f"wrote {backup}; whoever has this file can change your runs", err=True)
    if as_json:
        print_json(
            {
                "schema_version": 1,
                "owner": str(key.peer_id),
                "keys": keys,
            }
        )
    else:
        click.echo(str(key.peer_id))


def _keys(*, node: ChosenNode, restore: Path | None) -> tuple[Identity, list[str]]:
    """Return the restored or default key, and the IDs of all keys."""
    folder = node.paths().state_dir
    key = import_key(folder, restore) if restore else default_key(folder)
    return key, list(map(str, keys_in(folder)))

"""The `[security]` table of a new run, which says who may amend it and admit members."""

from __future__ import annotations

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.created_files import as_state_owner
from murmura.node.errors import ConfigError, NodeError
from murmura.node.machine.host.identity import Identity
from murmura.node.stored.amendments.keys import default_key
from murmura.protocols.ids import PeerID
from murmura.swarm.runtime.planning.tables import Commented, Table


def security_table(choices: Choices) -> Table:
    """Return the table, which may be empty. Keys are created at their first use. Raises NodeError."""
    table: Table = {}
    if not choices.no_owner:
        owner = choices.owner or _default_owner(choices.state_dir)
        table["owner_key"] = Commented(str(owner), "may change the run with `murmura amend`")
    if choices.guests:
        table["owner"] = Commented(
            str(_this_node(choices.state_dir)),
            "this machine's node; add peers to the allowlist with `murmura admit`",
        )
    return table


def _default_owner(state_dir: str) -> PeerID:
    with as_state_owner(state_dir) as paths:
        try:
            return default_key(paths.state_dir).peer_id
        except NodeError as error:
            raise ConfigError(
                f"the run would have no owner key: {error.reason}",
                "name a writable --state-dir, or a key with --owner ID; with --no-owner, nobody can"
                " amend the run",
            ) from error


def _this_node(state_dir: str) -> PeerID:
    with as_state_owner(state_dir) as paths:
        paths.prepare()
        return Identity.load_or_create(paths.identity).peer_id

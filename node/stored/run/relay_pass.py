"""A run's pass for a standalone relay. It is stored with the run; the relay's token is not."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from murmura.node.machine.host.files import write_atomically
from murmura.protocols.ids import RunID
from murmura.protocols.network.codes import CodeError, code_from_text, code_to_text
from murmura.protocols.network.invite import Invite
from murmura.protocols.network.relay_access import NO_RELAY, RelayPass, token_from_text

log = logging.getLogger(__name__)

_FILE: Final = "relay"
_PREFIX: Final = "murmura-pass1"


def resolve_pass(folder: Path, invite: Invite | None, token: str, room: RunID) -> RelayPass | None:
    """Return the invite's pass, else one from the token, else the stored one. Raises NodeError."""
    if token == NO_RELAY:
        (folder / _FILE).unlink(missing_ok=True)
        return None
    stored = stored_pass(folder)
    if invite and invite.relay:
        found = invite.relay
    elif token:
        found = token_from_text(token).pass_for(stored.room if stored else room)
    else:
        return stored
    keep_pass(folder, found)
    return found


def keep_pass(folder: Path, relay: RelayPass) -> None:
    write_atomically(folder / _FILE, code_to_text(_PREFIX, relay).encode())


def stored_pass(folder: Path) -> RelayPass | None:
    try:
        return code_from_text(_PREFIX, RelayPass, (folder / _FILE).read_text("ascii", "replace"))
    except FileNotFoundError:
        return None
    except (OSError, CodeError) as error:
        log.warning("cannot read the run's relay pass; pass --relay-token again: %s", error)
        return None

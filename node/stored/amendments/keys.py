"""Owner keys. A daemon reads one when it needs a signature, and does not keep it."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from murmura.node.errors import ConfigError
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.paths import make_private_dir
from murmura.protocols.ids import PeerID

_DEFAULT: Final = "owner.key"


def default_key(state_dir: Path) -> Identity:
    """Return the key for new runs, and create it at its first use. Raises NodeError."""
    make_private_dir(state_dir)
    return Identity.load_or_create(state_dir / _DEFAULT)


def import_key(state_dir: Path, file: Path) -> Identity:
    """Add a key without replacing any other. The first one becomes the default. Raises NodeError."""
    key = Identity.load(file)
    make_private_dir(state_dir)
    if key.peer_id not in keys_in(state_dir):
        is_first = not (state_dir / _DEFAULT).exists()
        key.save(state_dir / (_DEFAULT if is_first else f"owner-{key.peer_id}.key"))
    return key


def keys_in(state_dir: Path) -> dict[PeerID, Identity]:
    return {key.peer_id: key for key in map(Identity.load, sorted(state_dir.glob("owner*.key")))}


def find_key(
    owner: PeerID,
    state_dirs: Iterable[Path],
    file: Path | None = None,
    *,
    action: str = "amend it",
    command: str = "murmura amend --key FILE",
) -> Identity:
    """Raises NodeError."""
    keys = [Identity.load(file)] if file else (k for d in state_dirs for k in keys_in(d).values())
    for key in keys:
        if key.peer_id == owner:
            return key
    raise ConfigError(
        f"only the run's owner can {action}, and the key {owner} is not {f'in {file}' if file else 'here'}",
        f"on the machine that has it, run `murmura owner --backup FILE`; then use `{command}`",
    )

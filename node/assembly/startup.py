"""What a node resolves before its event loop starts: directories, lock, identity and run."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from murmura.node.amendments.store import Store
from murmura.node.amendments.text import with_amended_text
from murmura.node.history.event_file import require_tensorboard
from murmura.node.host.config import Effective
from murmura.node.host.files import exclusive, kept_from_cleaners, write_atomically
from murmura.node.host.identity import Identity
from murmura.node.host.limits import raise_descriptor_limit
from murmura.node.run.file import data_place, written_pattern
from murmura.node.run.membership import Membership, resolve
from murmura.protocols.amendments.amendment import Access
from murmura.protocols.run import RunSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class Startup:
    """State resolved before the event loop starts."""

    effective: Effective
    identity: Identity
    membership: Membership
    descriptors_max: int
    new_epoch: bool = False
    data_place: str = ""
    access: Access = field(default_factory=Access)


@contextmanager
def prepared(
    effective: Effective, *, run: RunSpec | None = None, new_epoch: bool = False
) -> Iterator[Startup]:
    """Create directories, lock, load identity and run; unlink the socket on exit. Raises NodeError."""
    config = effective.config
    paths = effective.paths
    if config.tensorboard_dir:
        require_tensorboard()
    paths.prepare()
    with exclusive(paths.lock), kept_from_cleaners(paths.state_dir, paths.runtime_dir):
        identity = Identity.load_or_create(paths.identity)
        write_atomically(paths.socket_note, os.fsencode(paths.socket))
        try:
            startup = Startup(
                effective=effective,
                identity=identity,
                membership=resolve(config, paths, identity.peer_id, run=run),
                descriptors_max=raise_descriptor_limit(),
                new_epoch=new_epoch,
                data_place=data_place(config) or written_pattern(config),
            )
            yield _amended(startup)
        finally:
            paths.socket.unlink(missing_ok=True)
            paths.socket_note.unlink(missing_ok=True)


def _amended(startup: Startup) -> Startup:
    """Apply the run's stored amendments. Raises NodeError."""
    membership = startup.membership
    effective = startup.effective
    if membership.spec is None or not membership.spec.security.owner_key:
        return startup
    store = Store(membership.folder, membership.spec)
    store.enter_scheduled()
    membership.amend(store.active().run)
    effective = replace(effective, config=with_amended_text(effective.config, store))
    return replace(startup, effective=effective, access=store.newest().access)

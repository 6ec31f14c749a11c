"""What a node resolves before its event loop starts: directories, lock, identity and run."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from murmura.node.daemon.devices.division import Division, divide, needs_division
from murmura.node.machine.control.state_lock import state_lock
from murmura.node.machine.host.config import EffectiveSettings, NodeConfig
from murmura.node.machine.host.files import kept_from_cleaners, write_atomically
from murmura.node.machine.host.gpu_memory import gpu_memory_bytes
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.limits import raise_descriptor_limit
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.amendments.text import with_amended_text
from murmura.node.stored.forecast.requirements import unfit_reason
from murmura.node.stored.history.event_file import require_tensorboard
from murmura.node.stored.run.choice import TEAM
from murmura.node.stored.run.disk import checkpoint_bytes
from murmura.node.stored.run.in_use import using
from murmura.node.stored.run.last_run import last_run_of
from murmura.node.stored.run.membership import Membership, read_invite, resolve
from murmura.node.stored.run_file.reading import data_place, written_pattern
from murmura.node.stored.team.entering import is_team_run, prepare_folder, skip_reason
from murmura.node.stored.team.store import Team
from murmura.protocols.ids import RunID
from murmura.protocols.owner.amendments.amendment import Access
from murmura.protocols.run import RunSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class Startup:
    """State resolved before the event loop starts."""

    effective: EffectiveSettings
    identity: Identity
    membership: Membership
    descriptors_max: int
    new_epoch: bool = False
    data_place: str = ""
    access: Access = field(default_factory=Access)
    skip_reason: str = ""
    division: Division | None = None
    """If it is set, `effective` has only this node's share of the machine."""

    @property
    def whole_config(self) -> NodeConfig:
        return self.division.whole if self.division else self.effective.config


@contextmanager
def prepared(
    effective: EffectiveSettings, *, run: RunSpec | None = None, new_epoch: bool = False
) -> Iterator[Startup]:
    """Create directories, lock, load identity and run; unlink the socket on exit. Raises NodeError."""
    config = effective.config
    paths = effective.paths
    if config.tensorboard_dir:
        require_tensorboard()
    paths.prepare()
    with (
        state_lock(paths),
        kept_from_cleaners(paths.state_dir, paths.runtime_dir),
        _undoing_failed_join(effective),
    ):
        identity = Identity.load_or_create(paths.identity)
        write_atomically(paths.socket_note, os.fsencode(paths.socket))
        try:
            team = prepare_folder(effective) if is_team_run(effective) else None
            startup = Startup(
                effective=effective,
                identity=identity,
                membership=resolve(config, paths, identity.peer_id, run=run),
                descriptors_max=raise_descriptor_limit(),
                new_epoch=new_epoch,
                data_place=data_place(config) or written_pattern(config),
            )
            with using(startup.membership.folder):
                startup = _amended(startup)
                yield _divided(_helping_if_unfit(startup, team))
        finally:
            paths.socket.unlink(missing_ok=True)
            paths.socket_note.unlink(missing_ok=True)


@contextmanager
def _undoing_failed_join(effective: EffectiveSettings) -> Iterator[None]:
    """Remove a directory that this start has made for a run that no peer has sent."""
    paths = effective.paths
    invite = read_invite(effective.config)
    is_new = invite is not None and not paths.run_dir(invite.run).exists()
    try:
        yield
    finally:
        if invite and is_new and not _has_joined(paths, invite.run):
            shutil.rmtree(paths.run_dir(invite.run), ignore_errors=True)


def _has_joined(paths: Paths, run: RunID) -> bool:
    """A disk that was full for a while may have refused any one of these."""
    is_recorded = paths.kept_run(run).exists() or last_run_of(paths) == run
    return is_recorded or checkpoint_bytes(paths.run_dir(run)) > 0


def _helping_if_unfit(startup: Startup, team: Team | None) -> Startup:
    """A node that skips a run stays connected as a helper, and so learns of the next one."""
    membership = startup.membership
    config = startup.effective.config
    if membership.spec is None or not (team or config.follow):
        return startup
    reason = skip_reason(membership.run, config, team) if team else ""
    if not (reason := reason or unfit_reason(membership.run, config, membership.folder)):
        return startup
    effective = startup.effective.with_values(TEAM, host=False, train=False)
    return replace(startup, effective=effective, skip_reason=reason)


def _divided(startup: Startup) -> Startup:
    run = startup.membership.spec
    if run is None or not needs_division(startup.effective.config, run):
        return startup
    division = divide(startup.effective, startup.membership, startup.identity.peer_id)
    gpu_memory_bytes(division.first.config.device)  # cached for the event loop
    return replace(startup, effective=division.first, division=division)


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

"""Changes to the queue of a team's later runs, which its owner signs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.paths import KEPT_RUN, Paths, make_private_dir
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.run.last_run import last_run_of
from murmura.node.stored.run_file.reading import (
    check_data,
    data_place,
    read_run_file,
    written_pattern,
)
from murmura.node.stored.team.entering import run_settings
from murmura.node.stored.team.store import Queued, RunSettings, Teams
from murmura.protocols.ids import PeerID
from murmura.protocols.owner.team.announcement import QUEUED_MAX, Permit, content_of
from murmura.protocols.run import RunSpec, run_from_canonical_bytes_untrusted
from murmura.swarm.inputs.data.places import is_within
from murmura.swarm.inputs.kinds.models.registry import model_kind


class Queue:
    """The runs that are to follow a node's last run. All methods raise NodeError."""

    def __init__(self, paths: Paths) -> None:
        run_id = last_run_of(paths)
        if run_id is None:
            raise ConfigError(f"there is no run in {paths.state_dir}", "`murmura run` starts one")
        self._paths = paths
        self._teams = Teams(paths)
        self.present = read_run_file(paths.kept_run(run_id))
        team = self._teams.of_run(run_id)
        self._runs = content_of(team.newest).runs if team else (run_id,)
        self._is_private = (paths.run_dir(run_id) / "key").exists()
        if team and team.entered and team.entered.announcement == team.newest:
            later = content_of(team.newest)  # the node may still be restarting for it
            self.present = run_from_canonical_bytes_untrusted(later.canonical, later.run)
        self.entries = self._teams.queued(self._runs)

    def owner(self) -> PeerID:
        """Return the key that may change the queue."""
        run = self.present
        if not run.security.owner_key:
            raise ConfigError(f"the run {run.name} has no owner key, so no run can follow it")
        if run.run_id != self._runs[-1]:
            raise ConfigError(
                f"the team has left the run {run.name}", "catch up with `murmura run --follow`"
            )
        return Store(self._paths.run_dir(run.run_id), run).newest().owner

    def add(self, file: Path, key: Identity, *, share_text: bool, now: bool) -> None:
        run = read_run_file(file)
        config = NodeConfig(run=str(file), model=run.model.folder, share_text=share_text)
        settings = run_settings(replace(config, data=data_place(config) or written_pattern(config)))
        self._check_run(run, file, key.peer_id)
        self._check_files(run, settings)
        make_private_dir(self._teams.folder)
        write_atomically(self._teams.run_file(run.run_id), file.read_bytes())
        entry = Queued(
            permit=Permit.of(run.run_id, self._founder(), self._runs, key),
            name=run.name,
            settings=settings,
            interrupts=self.present.run_id if now else None,
        )
        self._keep((entry, *self.entries) if now else (*self.entries, entry), key)

    def remove(self, name: str, key: Identity) -> None:
        found = [e for e in self.entries if name.strip() in (e.name, e.permit.run.short)]
        if len(found) != 1:
            raise ConfigError(
                f"{len(found) or 'no'} queued runs are called {name!r}",
                "`murmura team list` shows their names and IDs",
            )
        self._keep([entry for entry in self.entries if entry not in found], key)
        self._teams.run_file(found[0].permit.run).unlink(missing_ok=True)

    def _check_run(self, run: RunSpec, file: Path, owner: PeerID) -> None:
        taken = (*self._runs, *(entry.permit.run for entry in self.entries))
        if run.run_id in taken or file.name == KEPT_RUN or self._paths.run_dir(run.run_id).exists():
            raise ConfigError(
                f"the run {run.name} has already been queued or started",
                "to train it again, change `name` or `seed` in its run file",
            )
        if len(self.entries) >= QUEUED_MAX:
            raise ConfigError(f"a queue holds at most {QUEUED_MAX} runs")
        if run.security.owner_key != str(owner):
            raise ConfigError(
                f"the run {run.name} does not have the team's owner key",
                f'write owner_key = "{owner}" in its table [security]',
            )
        if run.security.owner:
            raise ConfigError(
                "a later run inherits the team's allowlist",
                "remove security.owner from its run file, and use `murmura amend --allowlist`",
            )
        if refusal := model_kind(run.model).daemon_refusal(run.name):
            raise ConfigError(*refusal)

    def _check_files(self, run: RunSpec, settings: RunSettings) -> None:
        """Fail now, rather than when nobody is watching."""
        is_local = run.data.needs_copy and not is_within(settings.data or ".", ())
        if is_local and run.data.is_shareable and not (self._is_private or settings.share_text):
            raise ConfigError(
                "followers download a later run's text, and this team is public",
                "to let anyone who finds it download the text, use `murmura team add FILE --share-text`",
            )
        if settings.model and not Path(settings.model).is_dir():
            raise ConfigError(f"the run's model is not in {settings.model}")
        if settings.data:
            check_data(run, settings.data)

    def _founder(self) -> PeerID:
        return Identity.load(self._paths.identity).peer_id

    def _keep(self, entries: Sequence[Queued], key: Identity) -> None:
        """Sign all of them again, because a permit names the runs before it."""
        founder = self._founder()
        signed: list[Queued] = []
        for entry in entries:
            after = (*self._runs, *(each.permit.run for each in signed))
            signed.append(replace(entry, permit=Permit.of(entry.permit.run, founder, after, key)))
        self.entries = tuple(signed)
        self._teams.keep_queue(self._runs, self.entries)

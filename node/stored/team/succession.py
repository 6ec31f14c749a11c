"""Makes a job's next version the next run of its team, although the earlier one is not running."""

from __future__ import annotations

from collections.abc import Sequence

from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.amendments.keys import keys_in
from murmura.node.stored.amendments.store import Store, inherit_access
from murmura.node.stored.history.participants import Named
from murmura.node.stored.run.disk import stored_spec
from murmura.node.stored.run.membership import Membership, kept_addresses
from murmura.node.stored.run.relay_pass import keep_pass, stored_pass
from murmura.node.stored.run.versions import Version, keep_version, read_version
from murmura.node.stored.team.followers import followers_of
from murmura.node.stored.team.store import ADDRESSES_MAX, Team, Teams
from murmura.protocols.ids import RunID
from murmura.protocols.owner.amendments.amendment import Access
from murmura.protocols.owner.team.announcement import (
    Announcement,
    EarlierRun,
    Permit,
    content_of,
    team_key,
    with_run,
)
from murmura.protocols.run import RunSpec
from murmura.protocols.wire.ports import Signer


def permit_for(paths: Paths, run: RunSpec, earlier: Sequence[Version]) -> Permit | None:
    """Sign the move from the job's last version, if its members may follow. Raises NodeError.

    They may not if that run is public, since anybody could then get the new invite. Nor may they if
    the team has other runs to do, another owner, or a list of guests.
    """
    teams = Teams(paths)
    team = teams.of_run(earlier[-1].run)
    runs = content_of(team.newest).runs if team else (earlier[-1].run,)
    folder = paths.run_dir(runs[-1])
    last = stored_spec(folder, runs[-1])
    is_version = any(version.run == runs[-1] for version in earlier)
    if last is None or not is_version or run.run_id in runs or teams.queued(runs):
        return None
    has_guests = last.security.owner or run.security.owner
    if has_guests or not last.security.owner_key or not (folder / "key").exists():
        return None
    key = keys_in(paths.state_dir).get(Store(folder, last).newest().owner)
    if key is None or str(key.peer_id) != run.security.owner_key:
        return None
    return Permit.of(run.run_id, Identity.load(paths.identity).peer_id, runs, key)


def permitted_followers(paths: Paths, run: RunSpec, permit: Permit) -> Named | None:
    """Return who may use a permit to follow; see `followers_of`. Raises NodeError."""
    return followers_of(paths, run, permit.after, _last_access(paths, permit))


def _last_access(paths: Paths, permit: Permit) -> Access:
    source = paths.run_dir(permit.after[-1])
    last = stored_spec(source, permit.after[-1])
    return Store(source, last).newest().access if last else Access()


def inherit(paths: Paths, permit: Permit) -> None:
    """Give the new run the bans, allowlist and relay of the last one. Raises NodeError."""
    source, target = paths.run_dir(permit.after[-1]), paths.run_dir(permit.run)
    if last := stored_spec(source, permit.after[-1]):
        inherit_access(target, Store(source, last).newest().access)
    if relay := stored_pass(source):
        keep_pass(target, relay)


def succeeding_team(
    paths: Paths, membership: Membership, permit: Permit, addresses: Sequence[str], founder: Signer
) -> Team | None:
    """Return the team with this run as its newest, unless that has moved on. Raises NodeError."""
    run = membership.original
    assert run is not None
    source = paths.run_dir(permit.after[-1])
    last = stored_spec(source, permit.after[-1])
    team = Teams(paths).of_run(permit.after[-1])
    previous = content_of(team.newest) if team else None
    has_moved_on = previous is not None and previous.runs != permit.after
    if last is None or has_moved_on or not (source / "key").exists():
        return None
    key = team_key((source / "key").read_bytes())
    ended = EarlierRun(last.run_id, last.canonical_bytes(), key)
    followers = permitted_followers(paths, run, permit)
    announcement = Announcement(
        number=previous.number + 1 if previous else 2,
        permit=permit,
        canonical=run.canonical_bytes(),
        invite=membership.invite(addresses).to_text(),
        access=_last_access(paths, permit),
        earlier=with_run(previous.earlier if previous else (), ended),
        followers=None if followers is None else tuple(followers),
    )
    known = dict.fromkeys((*kept_addresses(source), *(team.addresses if team else ())))
    return Team(newest=announcement.signed(founder), addresses=tuple(known)[:ADDRESSES_MAX])


def number_namesakes(paths: Paths, runs: Sequence[RunID]) -> None:
    """On a follower, record a team's newest run and those of the same name as versions of one job."""
    names = {run: spec.name for run in runs if (spec := stored_spec(paths.run_dir(run), run))}
    namesakes = [run for run, name in names.items() if name == names.get(runs[-1])]
    for run in namesakes if len(namesakes) > 1 else ():
        if read_version(paths.run_dir(run), run) is None:
            number = runs.index(run) + 1
            version = Version(
                run=run,
                job=f"{runs[0].short}/{names[run]}",
                number=number,
                created_unix_s=paths.kept_run(run).stat().st_mtime,
                turn=number,
                data="",
                options={},
            )
            keep_version(paths, version)

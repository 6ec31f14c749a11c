"""Which holders of an earlier invite may follow to a team's next run."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.history.participants import Named, names_text, participants
from murmura.node.stored.run.disk import stored_spec
from murmura.node.stored.team.store import Teams
from murmura.protocols.ids import RunID
from murmura.protocols.member.allowlist import ALLOWED_MAX
from murmura.protocols.owner.amendments.amendment import Access
from murmura.protocols.owner.team.announcement import content_of
from murmura.protocols.run import RunSpec


def followers_of(
    paths: Paths, run: RunSpec, earlier: Sequence[RunID], access: Access
) -> Named | None:
    """Return those that took part in the earlier runs, or None if all may follow. Raises NodeError.

    All may while the team's invites lead to the same files as ever, or if the team is public.

    Args:
      access: that of the last earlier run. The owner has admitted those on its allowlist.
    """
    if not (paths.run_dir(earlier[-1]) / "key").exists():
        return None
    team = Teams(paths).of_run(earlier[-1])
    before = content_of(team.newest).followers if team else None
    specs = {each: stored_spec(paths.run_dir(each), each) for each in reversed(earlier)}
    if before is None and _has_same_files(run, specs[earlier[-1]]):
        return None
    found: Named = dict.fromkeys(access.allowlist or (), "")
    for each, spec in specs.items():
        for peer, name in (participants(paths.run_dir(each), spec) if spec else {}).items():
            found[peer] = found.get(peer) or name
    found |= {peer: "" for peer in before or () if peer not in found}
    found.pop(Identity.load(paths.identity).peer_id, None)
    admitted = ((peer, name) for peer, name in found.items() if not access.refuses(peer))
    return dict(islice(admitted, ALLOWED_MAX))


def followers_text(followers: Named | None) -> str:
    """Tell the owner who can get the next run's files without its invite."""
    if followers is None:
        return "Earlier invites lead to it, with `murmura join INVITE --follow`."
    if not followers:
        return "Earlier invites do not lead to it."
    return (
        f"Only those that took part before can follow without its invite: {names_text(followers)}."
    )


def _has_same_files(run: RunSpec, last: RunSpec | None) -> bool:
    """Data without a hash, such as each member's own, may have changed."""
    if last is None or not run.data.digest:
        return False
    base, last_base = (each.model.directory and each.model.directory.sha256 for each in (run, last))
    return run.data.digest == last.data.digest and base == last_base

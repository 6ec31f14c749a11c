"""Which runs may use what this node has stored for another run.

A node serves a run's base model and starting checkpoint to all its members, and any run can name
any hash. So reusing a stored file would hand it to a new audience.
"""

from __future__ import annotations

from pathlib import Path

from murmura.node.errors import NodeError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.identity import verify_signature
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.run.disk import stored_spec
from murmura.node.stored.team.store import Teams
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.owner.team.announcement import content_of


def may_reuse(config: NodeConfig, paths: Paths, run: RunID, source: Path) -> bool:
    """Tell whether a run may read files from another run's directory. Blocks.

    It may if the operator has passed its run file, if the other run's owner has moved its members
    there, or if anybody could get those files by joining the other run.
    """
    if config.run or source.name == str(run):
        return True
    try:
        source_id = RunID.from_text(source.name)
        if (spec := stored_spec(source, source_id)) is None:
            return False
        is_restricted = bool((source / "key").exists() or spec.security.owner)
        if spec.security.owner_key:
            chain = Store(source, spec).newest()
            if _has_moved(paths, chain.owner, source_id, run):
                return True
            is_restricted = is_restricted or chain.access.allowlist is not None
    except (NodeError, ValueError):
        return False
    may_be_gated = spec.model.published is not None and not config.may_use_hub_token
    return not (is_restricted or may_be_gated)


def _has_moved(paths: Paths, owner: PeerID, source: RunID, run: RunID) -> bool:
    """Any team can claim an earlier run, so that run's own owner must have signed."""
    if (team := Teams(paths).of_run(run)) is None:
        return False
    permit = content_of(team.newest).permit
    return source in permit.after and permit.is_from(owner, verify_signature)

"""A node backs up an expert that it has handed over, until the new host's keepers do."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from murmura.moe.storage.disk import wait_for_other_disks
from murmura.moe.storage.snapshots import ExpertSnapshots
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.assignment import preference
from murmura.protocols.moe.messages import Snapshots
from murmura.protocols.moe.placement import Placement
from murmura.protocols.moe.store import supersedes
from murmura.protocols.moe.uid import ExpertUID


async def drop_once_backed_up(
    uid: ExpertUID,
    core: Placement,
    snapshots: ExpertSnapshots,
    ask: Callable[[PeerID], Awaitable[object]],
) -> None:
    """Return once our backup is dropped or replaced. `ask` requests a node's `Snapshots`."""
    if (ours := snapshots.kept.get(uid)) is None:
        return

    async def has_backup(keeper: PeerID, host: PeerID | None) -> bool:
        answer = await ask(keeper)
        offer = answer.offer if isinstance(answer, Snapshots) else None
        return offer is not None and supersedes(offer, ours, host) and snapshots.is_signed(offer)

    while snapshots.kept.get(uid) == ours:
        await wait_for_other_disks()
        host = core.memories[uid].last_host
        keepers = preference(uid, core.membership.staying - {host})[: core.keepers]
        backups = sum([await has_backup(keeper, host) for keeper in keepers])
        is_safe = backups >= max(1, core.keepers) and host in core.membership.staying
        if is_safe and snapshots.kept.get(uid) == ours:
            snapshots.drop(uid)

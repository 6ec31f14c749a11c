"""The experts as a table, for `murmura status` and `murmura experts`."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence

from murmura.moe.calls.peer import ExpertPeer
from murmura.moe.trunk.layer import LayerStats
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.dispatch import Dispatch
from murmura.protocols.moe.generation import changes
from murmura.protocols.moe.uid import Grid
from murmura.protocols.status.moe import CallStatus, ExpertHostRow, ExpertRow


def call_figures(peer: ExpertPeer) -> CallStatus:
    """Return call and search statistics for the status."""
    network = peer.network
    cuts = peer.dispatch.percentiles_s()
    return {
        "calls": network.asked,
        "calls_absent": network.absent,
        "calls_hedged": network.hedged,
        "call_p50_ms": round(1000 * cuts[0], 2) if cuts else None,
        "call_p95_ms": round(1000 * cuts[1], 2) if cuts else None,
        **peer.search.percentiles_s(),
    }


def expert_rows(
    peer: ExpertPeer,
    grids: Sequence[Grid],
    layers: Sequence[LayerStats],
    *,
    now_s: float,
    clock_s: float,
) -> list[ExpertRow]:
    """Return one row per grid position.

    Args:
      layers: The local trunk's layers, in the order of `grids`. Empty if the node does not train.
    """
    rows: list[ExpertRow] = []
    name_of = functools.cache(str)
    for index, grid in enumerate(grids):
        for uid in grid.uids():
            hosts = peer.view.hosts(uid, now_s)
            answering = peer.view.answering(uid, now_s)
            own = peer.server.experts.get(uid)
            stats = own.stats if own is not None else None
            rows.append(
                {
                    "expert": str(uid),
                    "hosts": [name_of(host_record.peer) for host_record in hosts],
                    "replicas": [
                        name_of(host_record.peer) for host_record in answering[len(hosts) :]
                    ],
                    "epoch": max(1, changes(hosts[0].epoch)) if hosts else None,
                    "here": own is not None and not own.replica,
                    "replica_here": own is not None and own.replica,
                    "rows": layers[index].loads.get(uid, 0) if layers else None,
                    "steps": own.hosted.version if own is not None else None,
                    "staleness": round(stats.staleness, 2) if stats else None,
                    "age_seconds": round(clock_s - stats.since_s, 1) if stats else None,
                }
            )
    return rows


def host_rows(
    dispatch: Dispatch, capacities: Mapping[PeerID, int], now_s: float
) -> list[ExpertHostRow]:
    """Return one row per known node, with our assessment of it."""
    statuses = dispatch.statuses(now_s)
    rows: list[ExpertHostRow] = []
    for peer in sorted(capacities.keys() | statuses.keys()):
        status = statuses.get(peer)
        mean_s = status.mean_s if status else None
        rows.append(
            {
                "peer_id": str(peer),
                "role": "hosts experts" if capacities.get(peer) else "hosts no experts",
                "room": capacities.get(peer),
                "answered": status.answered if status else 0,
                "failed": status.failed if status else 0,
                "wrong": status.wrong if status else 0,
                "avoided": status.avoided if status else False,
                "call_ms": round(1000 * mean_s, 2) if mean_s is not None else None,
            }
        )
    return rows

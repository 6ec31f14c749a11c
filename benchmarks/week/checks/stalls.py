"""Whether a node that stands still lacks something that training needs."""

from __future__ import annotations

import math

from benchmarks.week.checks.holdings import (
    SPLIT_MODES,
    live_versions,
    planning_of,
    revision_of,
    stored_versions,
)
from benchmarks.week.exemptions import Exemption
from benchmarks.week.faulty_hosts import faults_of
from benchmarks.week.forcing import asks_for_force, is_disputed
from benchmarks.week.group import Group
from murmura.node.modes import info_of
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import RunSpec
from testkit.world.inputs import SHARDS
from testkit.world.node import Node


def is_stall_excused(group: Group, node: Node) -> bool:
    excuses = group.findings.excuses
    if (run := node.run) is None:
        return excuses({Exemption.NOT_JOINED: True})
    side = group.reachable_from(node)
    revisions = {revision_of(each.run) for each in side if each.run}
    common = {
        Exemption.AMENDMENT_SPREADING: len(revisions) > 1,
        Exemption.FULL_DISK: group.waits_for_room(node),
    }
    of_mode = _of_split_model if run.mode in SPLIT_MODES else _of_whole_model
    return excuses(common) or excuses(of_mode(group, node, run))


def _of_whole_model(group: Group, node: Node, run: RunSpec) -> dict[Exemption, object]:
    side = group.reachable_from(node)
    is_sharded = run.data.is_streamed
    drives = [each.files / group.run.name for each in side]
    has_corpus = all(any((drive / name).exists() for drive in drives) for name in SHARDS)
    holders = [each for each in side if any(live_versions(each).values())]
    return {
        Exemption.FULL_DISK: group.is_full(node) and (is_sharded or run.mode == "routed"),
        Exemption.SHARDS_UNAVAILABLE: is_sharded and not has_corpus,
        Exemption.NOT_JOINED: not (live_versions(node) and holders),
        Exemption.ONLY_RESERVE: all(map(_is_in_reserve, holders)),
    }


def _of_split_model(group: Group, node: Node, run: RunSpec) -> dict[Exemption, object]:
    side = [each for each in group.reachable_from(node) if each.run and not each.is_paused]
    is_incomplete = side != group.members or group.has_lost_disk
    blamed = {peer for each in side if (faults := faults_of(each)) for peer in faults.blamed(each)}
    hosts = [n for each in side for n in each.with_further if str(n.peer_id) not in blamed]
    deprived = side if is_incomplete else filter(group.forcing.awaits_lost_host, side)
    return {
        Exemption.EXCLUSION: group.to_undo,
        Exemption.FULL_DISK: any(map(group.is_full, side)),
        Exemption.UNDECIDED_ACCUSATION: any(map(is_disputed, side)),
        Exemption.TOO_FEW_HOSTS: len(hosts) < _hosts_needed(run),
        Exemption.PART_UNAVAILABLE: is_incomplete and _lacks_part(side, run),
        Exemption.AWAITS_FORCE: any(map(asks_for_force, deprived)),
    }


def _hosts_needed(run: RunSpec) -> int:
    info = info_of(run.mode)
    if run.mode == "pipeline":
        return info.stages(run)
    experts = sum(part.startswith("expert") for part in info.checkpoint_parts(run))
    return math.ceil(experts / (run.settings(MoeSpec).experts_per_node or experts))


def _lacks_part(side: list[Node], run: RunSpec) -> bool:
    held = {part for node in side for part in (*stored_versions(node, run), *live_versions(node))}
    lacks_download = any("no member serves it" in str(node.progress) for node in side)
    return lacks_download or not held.issuperset(info_of(run.mode).checkpoint_parts(run))


def _is_in_reserve(node: Node) -> bool:
    planning = planning_of(node)
    return planning is not None and planning.roster.in_reserve

"""What a node has of its run's model. It searches the disk itself, and does not ask the inventory."""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Final

from murmura.moe.result.result_store import ResultStore
from murmura.node.machine.host.paths import Paths
from murmura.node.modes import info_of
from murmura.node.stored.run.disk import stored_spec
from murmura.node.stored.run.last_run import last_run_of
from murmura.node.stored.runs import amendments_of
from murmura.protocols.collective.adaptive.planning import AdaptivePlanning
from murmura.protocols.collective.recipe import ROUNDS_MIN
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.routed.card import Card
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.recovery.audits_file import read_state
from murmura.swarm.routed.store import ExpertStore
from murmura.swarm.runtime.state.checkpoint import (
    FOLDER,
    WHOLE,
    CheckpointRefusedError,
    read_manifest,
)
from testkit.world.node import Node

SPLIT_MODES: Final = ("pipeline", "moe")
_manifests: Final[dict[Path, tuple[str, int, int]]] = {}
"""The part, term and version of each manifest that has been read. They are also in its path."""


def folder_of(node: Node, run: RunSpec) -> Path:
    return node.state_dir / "runs" / str(run.run_id)


def run_of(node: Node, *, newest: bool = False) -> RunSpec | None:
    """Return a node's run, with the amendments that it has applied, or with all that it has."""
    if node.run and not newest:
        return node.run
    paths = Paths(node.state_dir, node.state_dir)
    if (run_id := node.run.run_id if node.run else last_run_of(paths)) is None:
        return None
    if (store := amendments_of(paths.run_dir(run_id), run_id)) is None:
        return stored_spec(paths.run_dir(run_id), run_id)
    return (store.newest() if newest else store.active()).run


def revision_of(run: RunSpec | None) -> tuple[str, bytes] | None:
    """Changes with each run, and with each amendment of its training."""
    if run is None:
        return None
    return (str(run.run_id), run.amendment.digest if run.amendment else b"")


def round_steps(run: RunSpec) -> int:
    """Return how far a member may be ahead of the state that it has shared."""
    if run.mode != "collective":
        return 1
    spec = run.settings(CollectiveSpec)
    return math.ceil(run.training.steps / ROUNDS_MIN) if spec.recipe else spec.local_steps


def planning_of(node: Node) -> AdaptivePlanning | None:
    peer = node.mode._peer if node.mode and node.mode.name == "collective" else None
    planning = peer.core.planning if peer else None
    return planning if isinstance(planning, AdaptivePlanning) else None


def first_sound_term(node: Node, run: RunSpec) -> int:
    """Return the term after the last one in which audits have undone every step of the run."""
    return max(
        (
            suspension.subject.term + 1
            for each in node.with_further
            for suspension in read_state(folder_of(each, run), run).suspensions
            if suspension.audited_step == 0
        ),
        default=0,
    )


def stored_versions(node: Node, run: RunSpec, from_term: int = 0) -> dict[str, set[int]]:
    """Return the versions of each part among a machine's checkpoints, copies and backups."""
    parts = info_of(run.mode).checkpoint_parts(run)
    found = defaultdict(set)
    for each, name in itertools.product(devices_of(node, run), (FOLDER, WHOLE)):
        for path in (folder_of(each, run) / name).rglob("*.json"):
            with suppress(CheckpointRefusedError):
                if path not in _manifests:
                    manifest = read_manifest(path, run.run_id)
                    _manifests[path] = manifest.part, manifest.epoch, manifest.version
                part, term, version = _manifests[path]
                if part in parts and term >= from_term and "best" not in path.parts:
                    found[part].add(_capped(run, version))
    return dict(found)


def devices_of(node: Node, run: RunSpec) -> list[Node]:
    """Return a machine's nodes whose states belong to the run's present history."""
    return [each for each in node.with_further if each is node or not _is_behind(each, run)]


def _is_behind(device: Node, run: RunSpec) -> bool:
    """A further device's node applies a rewind later, and has the discarded steps until then."""
    own = run_of(device) if run.amendment else None
    return own is not None and own.run_id == run.run_id and own.origin != run.origin


def live_versions(node: Node) -> dict[str, int]:
    """Return the version of each part in a node's memory."""
    if not (node.run and node.mode):
        return {}
    parts = info_of(node.run.mode).checkpoint_parts(node.run)
    return {p.name: _capped(node.run, p.version) for p in node.mode.parts() if p.name in parts}


def whole_step(node: Node, run: RunSpec, from_term: int = 0) -> int | None:
    """Return the last step of which a node's disk has every part."""
    stored = stored_versions(node, run, from_term)
    versions = [stored.get(part, set()) for part in info_of(run.mode).checkpoint_parts(run)]
    return max(set.intersection(*versions), default=None) if versions else None


def has_final_model(node: Node, run: RunSpec) -> bool:
    if run.mode != "moe":
        return whole_step(node, run) == run.training.steps
    store = ResultStore(folder_of(node, run), run)
    model = store.read_model()
    return model is not None and all(store.path(p).exists() for p in (model.trunk, *model.experts))


def routed_experts(node: Node, run: RunSpec, *, aside: bool = False) -> dict[PeerID, Card]:
    """Return the experts with which a node answers, and perhaps those of excluded authors."""
    store = ExpertStore(folder_of(node, run))
    cards = store.cards() + (store.aside() if aside else ())
    return {card.author: card for card in cards if store.path(card).is_file()}


def _capped(run: RunSpec, version: int) -> int:
    """Retries of a last round count beyond the end."""
    return min(version, run.training.steps) if run.shares_steps else version

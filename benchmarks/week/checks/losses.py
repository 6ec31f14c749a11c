"""No work is lost without a warning, and none at all by `murmura leave`."""

from __future__ import annotations

import re
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from benchmarks.week.checks.holdings import (
    SPLIT_MODES,
    devices_of,
    live_versions,
    revision_of,
    round_steps,
    routed_experts,
    run_of,
    stored_versions,
)
from benchmarks.week.checks.lineages import Lineages
from benchmarks.week.exemptions import Exemption
from benchmarks.week.group import Group
from murmura.node.machine.host.config import NodeConfig
from murmura.protocols.run import RunSpec
from testkit.world.node import Node

_REPORT_S: Final = 30.0
_UNSAVED_S: Final = 3 * NodeConfig().checkpoint_every_s
"""A killed node may lose this much: the interval of checkpoints, and a round."""
_STEPS_LOST: Final = re.compile(
    r"(?:lost up to|went back|discarded|left|models that were) (\d+) steps?"
)
_STEP_RESUMED: Final = re.compile(r"(?:back|returns) to step (\d+)")


@dataclass(slots=True)
class _Seen:
    """Of one node, in a run since its last rewind or recut."""

    saved: dict[str, int] = field(default_factory=dict)
    """The version of each part that must survive a restart."""
    live: dict[str, int] = field(default_factory=dict)
    daemon: object = None
    history: deque[tuple[float, dict[str, int]]] = field(default_factory=deque)

    def keep(self, versions: dict[str, int]) -> None:
        self.saved |= {part: max(v, self.saved.get(part, 0)) for part, v in versions.items()}


class Losses:
    def __init__(self, group: Group) -> None:
        self._group = group
        self._findings = group.findings
        self._seen = defaultdict[tuple[Node, object], _Seen](_Seen)
        self._unreported: list[tuple[float, Callable[[], bool], str]] = []
        self._lineages = Lineages(self._adopted)

    def look(self) -> None:
        for node in self._group.online():
            if node.run and node.run.mode != "routed":
                self._look_at(node, node.run)
        for loss in tuple(self._unreported):
            since_s, is_reported, text = loss
            if is_reported():
                self._findings.note("reported_losses", text)
            elif trio.current_time() > since_s + _REPORT_S:
                self._findings.fail("silent_losses", f"{text}, without a warning")
            else:
                continue
            self._unreported.remove(loss)

    def stopped(self, node: Node, run: RunSpec, versions: dict[str, int]) -> None:
        """A node that stops gracefully keeps its model, or exits with an error."""
        if node.exit_code == 0 and run.mode not in SPLIT_MODES:
            self._seen[node, run.origin].keep(versions)

    def forget(self, node: Node) -> None:
        """Its operator has deleted its checkpoints."""
        for key in [key for key in self._seen if key[0] is node]:
            del self._seen[key]

    def check_leaver(self, leaver: Node) -> None:
        """Call after a successful `leave`, before the node's files are deleted."""
        if (run := run_of(leaver)) is None:
            return
        others = [node for node in self._group.members if node is not leaver]
        revisions = {revision_of(run_of(node)) for node in others} - {None, revision_of(run)}
        if self._findings.excuses({Exemption.AMENDMENT_SPREADING: revisions}):
            return
        self._findings.note("leaves_checked", leaver)
        if run.mode == "routed":
            kept = {author for node in others for author in routed_experts(node, run, aside=True)}
            if leaver.peer_id in routed_experts(leaver, run).keys() - kept:
                self._findings.fail("lost_on_leave", f"only {leaver} had its expert")
            return
        held = _Seen()
        for node in others:
            held.keep(_newest_stored(node, run))
            for device in devices_of(node, run):
                held.keep(live_versions(device))
        for part, version in _newest_stored(leaver, run).items():
            rest = held.saved.get(part, 0)
            if rest < version - _unshared_steps(run, part):
                text = f"{leaver} has left with {part} of step {version}; the rest have {rest}"
                self._findings.fail("lost_on_leave", text)

    def catching_up(self) -> Callable[[], Iterator[str]]:
        """Return what is still wrong, if members must reach the furthest state of now."""
        group = self._group
        steps = {node: _model_step(node) for node in group.active()}
        before = {node: revision_of(node.run) for node in steps}

        def faults() -> Iterator[str]:
            yield from (text for _, _, text in self._unreported)
            same = [node for node in group.active() if before.get(node) == revision_of(node.run)]
            for node in same:
                for other in group.reachable_from(node):
                    is_peer = other in same and before.get(other) == before.get(node)
                    if is_peer and self._must_follow(node, other, steps.get(other, 0)):
                        yield f"{node} is at step {_model_step(node)}; {other} had {steps[other]}"

        return faults

    def _must_follow(self, node: Node, other: Node, step: int) -> bool:
        if not node.run or node.run.mode != "collective" or not live_versions(node):
            return False
        least = step - round_steps(node.run)
        if not _model_step(node) < least <= _model_step(other):
            return False
        lineage_hash = node.mode._model.histories[0].hashes[0]
        return not self._findings.excuses(
            {
                Exemption.STANDBY: node.progress.role == "standby",
                Exemption.UNKNOWN_LEADER: not self._lineages.has_member(
                    lineage_hash, other.peer_id
                ),
            }
        )

    def _look_at(self, node: Node, run: RunSpec) -> None:
        now_s = trio.current_time()
        seen = self._seen[node, run.origin]
        live = live_versions(node)
        if seen.daemon is not node.daemon or self._group.is_full(node):
            seen.history.clear()
        if seen.daemon is node.daemon:
            for part, version in live.items():
                if version > seen.live.get(part, version):
                    self._check_trained(node, run, part, version)
        seen.daemon = node.daemon
        seen.live = live
        seen.keep(_newest_stored(node, run))
        seen.history.append((now_s, live))
        while seen.history[0][0] < now_s - _UNSAVED_S:
            seen.keep(seen.history.popleft()[1])

    def _check_trained(self, node: Node, run: RunSpec, part: str, version: int) -> None:
        """A part that advances must not be behind a copy that it could have continued from."""
        is_divided = part.startswith(("stage", "expert"))
        for holder in self._group.reachable_from(node) if is_divided else [node]:
            seen = self._seen[holder, run.origin]
            if version < (saved := seen.saved.get(part, 0)) - round_steps(run):
                text = f"{node} trains {part} at step {version}, and {holder} had {saved}"
                lost = saved - round_steps(run) - version
                self._expect(partial(self._has_warned, node, holder, version, lost), text)

    def _adopted(self, name: str, version: int, old: bytes, new: bytes) -> None:
        node = self._group.world.nodes[name]
        daemon = node.daemon
        assert node.run is not None
        rounds, steps = self._lineages.abandoned(old, new, node.peer_id, node.run.origin.step)
        self._findings.note("adoptions", f"{node} leaves {steps} steps")
        self._seen.pop((node, node.run.origin), None)

        def is_reported() -> bool:
            has_stopped = node.daemon is not daemon or node not in self._group.online()
            if self._findings.excuses({Exemption.STOPPED_BEFORE_WARNING: has_stopped}):
                return True
            rows = node.status()["services"].get("collective", {}).get("abandoned", ())
            return any(row["step"] == version for row in rows)

        if rounds > 1 and steps > round_steps(node.run):
            self._expect(is_reported, f"{node} has left {steps} steps behind")

    def _expect(self, is_reported: Callable[[], bool], text: str) -> None:
        self._unreported.append((time.monotonic(), is_reported, text))

    def _has_warned(self, node: Node, holder: Node, version: int, lost: int) -> bool:
        warnings = "\n".join((*node.progress.warnings, *holder.progress.warnings))
        return admits_loss(warnings, version=version, lost=lost) or self._findings.excuses(
            {
                Exemption.STOPPED_BEFORE_WARNING: node not in self._group.active(),
                Exemption.LOSS_OF_UNKNOWN_SIZE: "may have lost later steps" in warnings,
            }
        )


def admits_loss(warnings: str, *, version: int, lost: int) -> bool:
    """Tell whether warnings cover a loss of this many steps, by a part that is now at `version`."""
    return (
        any(int(steps) >= lost for steps in _STEPS_LOST.findall(warnings))
        or any(int(step) <= version for step in _STEP_RESUMED.findall(warnings))
        or "lost all earlier training" in warnings
    )


def _newest_stored(node: Node, run: RunSpec) -> dict[str, int]:
    return {part: max(versions) for part, versions in stored_versions(node, run).items()}


def _model_step(node: Node) -> int:
    return min(live_versions(node).values(), default=0)


def _unshared_steps(run: RunSpec, part: str) -> int:
    """Members that gossip never have the same step. They average after this many."""
    if run.shares_steps:
        return round_steps(run) if run.mode == "collective" else 0
    return 0 if part.startswith("expert") else 8

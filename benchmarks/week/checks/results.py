"""A finished run has one model, and a node that stores a model exports it in any state."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from benchmarks.week.checks.holdings import (
    SPLIT_MODES,
    first_sound_term,
    folder_of,
    has_final_model,
    revision_of,
    routed_experts,
    run_of,
    whole_step,
)
from benchmarks.week.checks.quality import record_models
from benchmarks.week.exemptions import Exemption
from benchmarks.week.group import Group
from murmura.node.stored.exports.destination import exported_step
from murmura.protocols.learning.evidence import ROWS_MIN
from murmura.protocols.run import RunSpec
from murmura.swarm.training.answers.stored import stored_overfitting
from testkit.world.exports import model_hash
from testkit.world.node import Node

_NOT_FINAL: Final = re.compile("not the final model|before the last amendment")


class Results:
    """Members that each hold the whole model may finish apart. Theirs is fixed once they have met."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._findings = group.findings
        self.exports: dict[Node, Path] = {}
        """Each member's last export of a final model."""
        self._numbers = itertools.count()
        self._final: dict[object, str] = {}
        """The hash of each revision's final model."""
        self._holders: set[tuple[Node, object, int]] = set()
        """The nodes that have stored a whole model, by run and by origin, with `first_sound_term`."""
        self._finishers: set[tuple[Node, object]] = set()
        """The nodes that have stored the final model of a revision."""

    def forget(self, node: Node) -> None:
        """Its operator has deleted its checkpoints."""
        self._holders = {each for each in self._holders if each[0] is not node}
        self._finishers = {pair for pair in self._finishers if pair[0] is not node}

    async def export(self, node: Node) -> str | None:
        """Run `murmura export`. Return the model's hash, if it is said to be the final one."""
        if node.is_asleep or (run := run_of(node)) is None:
            return None
        must_succeed = self._has_model(node, run)
        exemptions = self._export_exemptions(node, run)
        self.exports.pop(node, None)
        life = (node.daemon, node.participation)
        path = node.files / f"export-{next(self._numbers)}"
        command = await node.murmura(f"export {path} --last")
        if lacks_base := command.code != 0 and "--no-merged" in command.stderr:
            command = await node.murmura(f"export {path} --last --no-merged")
        if node.daemon is not life[0] or node.participation is not life[1]:
            return await self.export(node)  # it has restarted meanwhile
        self._findings.counts["exports"] += 1
        names_damage = "downloads the damaged files again" in command.stderr
        exemptions[Exemption.DAMAGED_BASE] = names_damage and not node.progress.in_run
        if command.code != 0 and not self._findings.excuses(exemptions) and must_succeed:
            self._findings.fail("failed_exports", f"{node} stores a model, and says {command}")
        if command.code != 0 or lacks_base:  # adapters do not compare with a merged model
            return None
        if _NOT_FINAL.search(command.stderr):
            if (node, revision_of(run_of(node, newest=True))) in self._finishers:
                self._findings.fail("damaged_results", f"{node} had finished, and says {command}")
            return None
        self.exports[node] = path
        return self._compare(run, path)

    async def agree(self) -> bool:
        """Return whether all members export one final model. It is then fixed."""
        members = self._group.members
        exported = revision_of(run_of(members[0]))
        first, *others = [await self.export(node) for node in members]
        if (run := run_of(members[0])) is None or any(each != first for each in others):
            return False
        if revision_of(run) != exported:  # the team's next run has started meanwhile
            return False
        if run.mode == "routed":  # its authors may withdraw or correct their experts
            return True
        if first is not None:
            self._final.setdefault(revision_of(run), first)
        return first is not None

    def unstored(self) -> Iterator[str]:
        """After `agree`, yield the members whose disks lack the final model."""
        for node in self._group.members:
            run = run_of(node)
            if run is None or run.mode == "routed":
                continue
            had_no_room = node.has_ended_job and node.daemon in self._group.short_of_room
            exemptions = {Exemption.JOB_ON_FULL_DISK: had_no_room and run.mode in SPLIT_MODES}
            if has_final_model(node, run) or self._findings.excuses(exemptions):
                self._holders.add((node, run.run_id, first_sound_term(node, run)))
                self._finishers.add((node, revision_of(run)))
            else:
                yield f"{node} has not stored the final model"

    def unfounded(self) -> Iterator[str]:
        """Yield the members whose final score rests on too few rows."""
        for node in self._group.active():
            if (answers := node.progress.answers) is None:
                continue
            score = answers.pairs or answers.held_out or answers.taught
            if score and score.asked < min(ROWS_MIN, score.rows):
                yield f"{node} has scored only {score.asked} of {score.rows} rows"

    def unended(self) -> Iterator[str]:
        """A node that stores the final model needs nobody else in order to finish."""
        group = self._group
        for node in group.active():
            if (node, revision_of(run_of(node, newest=True))) not in self._finishers:
                continue
            if self._findings.excuses({Exemption.FULL_DISK: group.waits_for_room(node)}):
                continue
            if not node.progress.finished:
                yield f"{node} stores the final model, and waits for {node.progress.waiting_for}"
            elif "--exit-when-done" in node.line:
                yield f"the job of {node} does not end"
            elif node.status()["services"]["team"]["queued"] and not group.is_full(node):
                yield f"{node} does not start the next run"

    def check_jobs(self) -> None:
        for node in self._group.stopped():
            if "--export" in node.line and node.exit_code == 0 and (run := run_of(node)):
                self._findings.counts["job_exports"] += 1
                if self._findings.excuses(
                    {Exemption.BEST_MODEL: self._has_saved_better(node, run)}
                ):
                    continue
                if (node, revision_of(run)) in self._finishers or run.mode in SPLIT_MODES:
                    self._compare(run, self._group.job_export(node))

    async def check_earlier_run(self, node: Node, run: RunSpec, name: str = "") -> None:
        """A team's owner keeps the model of a run that the next one has followed."""
        path = node.files / f"export-{next(self._numbers)}"
        command = await node.murmura(f"export {name or run.name} {path} --last")
        if command.code != 0 or _NOT_FINAL.search(command.stderr):
            self._findings.fail("failed_exports", f"{node} lacks the earlier model: {command}")
        else:
            self._compare(run, path)
            await record_models(self._group, run, path)

    def _has_saved_better(self, node: Node, run: RunSpec) -> bool:
        """A job may save an earlier checkpoint, if it has stored the evidence."""
        step = stored_overfitting(folder_of(node, run), run).better_step
        path = self._group.job_export(node)
        return step is not None and exported_step(path, run) == step

    def _export_exemptions(self, node: Node, run: RunSpec) -> dict[Exemption, object]:
        if run.mode != "routed":
            return {
                Exemption.STEPS_UNDONE: whole_step(node, run) and not self._has_model(node, run)
            }
        return {
            Exemption.NO_BASE_MODEL: not (folder_of(node, run) / "model").exists(),
            Exemption.EXCLUSION: bool(self._group.to_undo),
        }

    def _has_model(self, node: Node, run: RunSpec) -> bool:
        if run.mode == "routed":
            return bool(routed_experts(node, run))
        term = first_sound_term(node, run)
        if whole_step(node, run, term):
            self._holders |= {(node, run.run_id, term), (node, run.origin, term)}
        # An amendment keeps a model, unless it rewinds to the untrained one.
        return (node, run.run_id if run.first_step else run.origin, term) in self._holders

    def _compare(self, run: RunSpec, path: Path) -> str:
        found = model_hash(path)
        if run.mode in SPLIT_MODES:
            self._final.setdefault(revision_of(run), found)
        if (final := self._final.get(revision_of(run), found)) != found:
            text = f"{path.parent.name}/{path.name} has the model {found}; the final one is {final}"
            self._findings.fail("damaged_results", text)
        return found

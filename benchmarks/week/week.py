"""One week: pairs of events during a run, its end, a further pair, and the end again."""

from __future__ import annotations

import logging
import random
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio

from benchmarks.week.asking import keep_asking
from benchmarks.week.checks.health import LOOK_S
from benchmarks.week.checks.holdings import revision_of, run_of
from benchmarks.week.checks.observer import SETTLE_S, Observer
from benchmarks.week.checks.quality import compare_models, reference_of
from benchmarks.week.events.scene import InapplicableError, Scene
from benchmarks.week.events.table import EVENTS
from benchmarks.week.exemptions import Exemption
from benchmarks.week.failover import play_failover
from benchmarks.week.findings import Findings
from benchmarks.week.group import Group
from benchmarks.week.late_owner import play_late_owner
from benchmarks.week.next_version import invite_strangers, is_refused, start_next_version
from benchmarks.week.plans import Pair, Plan
from murmura.node.stored.runs import stored_runs
from testkit.world.kinds import KINDS
from testkit.world.node import Node
from testkit.world.world import STDERR, World, play

log = logging.getLogger(__name__)

_END_S: Final = 1200.0
"""After the last fault. The slowest machine alone needs half of this for most runs."""
_LATE_S: Final = 30.0
"""A member that joins after this long finds the group formed."""
_REPAIR_S: Final = 20.0
"""How often the operators look after their nodes meanwhile."""


def play_week(plan: Plan, seed: int, *, log_to: int = STDERR) -> Findings:
    findings = play_events(plan, seed, log_to=log_to)
    if findings.models and not findings.failures:
        compare_models(findings, reference_of(plan.kind))
    return findings


def play_events(plan: Plan, seed: int, *, log_to: int = STDERR) -> Findings:
    """Play a week without `compare_models`, whose undisturbed run many weeks can share."""
    return play(lambda world: _Week(world, plan, seed).play(), seed, log_to=log_to)


class _Week:
    def __init__(self, world: World, plan: Plan, seed: int) -> None:
        self._world = world
        self._plan = plan
        kind = KINDS[plan.kind]
        if plan.is_unattended:
            kind = replace(kind, options=f"{kind.options} --failover 1")
        self._group = Group(world, kind, plan.setup, random.Random(seed), plan.two_devices)
        self._findings = self._group.findings
        self._observer = Observer(self._group)

    async def play(self) -> Findings:
        """It ends with the first failure."""
        log.info("WEEK %s", self._plan)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._observer.run)
            nursery.start_soon(self._end_at_failure, nursery.cancel_scope)
            if self._plan.has_questions:
                nursery.start_soon(keep_asking, self._group)
            await self._follow_plan()
            nursery.cancel_scope.cancel()
        log.info("WEEK %s", self._world.describe())
        self._findings.counts["virtual_seconds"] = round(trio.current_time())
        return self._findings

    async def _end_at_failure(self, scope: trio.CancelScope) -> None:
        while not self._findings.failures:  # noqa: ASYNC110 - polls
            await trio.sleep(LOOK_S)
        scope.cancel()

    async def _follow_plan(self) -> None:
        plan = self._plan
        group = self._group
        group.founder.verb, group.joining_verb = plan.verbs
        group.delivers = plan.has_late_owner
        await group.start()
        for _ in group.run.kind.speeds[len(group.members) :]:
            await trio.sleep(_LATE_S)
            await group.add_member()
        await self._world.until(lambda: any(map(self._has_progressed, group.members)))
        if plan.has_failover:
            await play_failover(
                Scene(group, self._observer),
                may_force=not plan.is_unattended,
                spares_founder=plan.has_late_owner or bool(plan.in_next_version),
            )
        if plan.setup == "team" and group.rng.random() < 0.3:
            await self._happen("queue")
        for pair in plan.in_training:
            await self._play_pair(pair)
            await self._repair()
            await trio.sleep(group.rng.uniform(0.0, 15.0))
            if plan.has_late_owner and pair is plan.in_training[0]:
                await play_late_owner(Scene(group, self._observer))
        await self._finish()
        for pair in plan.after_the_end:
            await self._play_pair(pair)
            if plan.setup == "team" and not self._findings.counts["queue"]:
                await self._happen("queue")
                await trio.sleep(LOOK_S)
                await self._observer.check_settled()
            await self._repair()
            await self._finish()
        await self._check_first_run()
        if plan.in_next_version and group.owner is group.founder:
            await self._play_next_version()

    async def _play_next_version(self) -> None:
        group = self._group
        first = run_of(group.owner)
        assert first is not None
        await start_next_version(Scene(group, self._observer))
        await self._world.until(lambda: group.owner.run)
        await invite_strangers(Scene(group, self._observer))
        for pair in self._plan.in_next_version:
            await self._play_pair(pair)
            await self._repair()
        await self._finish()
        if (second := run_of(group.owner)) is None or second.run_id == first.run_id:
            self._findings.fail("unfinished", "the edited data has not been trained")
        await self._observer.results.check_earlier_run(group.owner, first, f"{first.name}@1")

    def _has_progressed(self, node: Node) -> bool:
        return node.step >= self._plan.progress * (node.progress.steps or 1) or node.exit_code == 0

    async def _play_pair(self, pair: Pair) -> None:
        self._findings.note("pairs_in_recovery" if pair.in_recovery else "pairs", pair)
        if not self._group.online():  # jobs have ended, and are repeated
            for node in self._group.members[: self._group.rng.randint(1, 3)]:
                self._group.bring_back(node)
            await trio.sleep(2.0)
        async with trio.open_nursery() as nursery:
            if pair.in_recovery:
                await self._happen(pair.first)
                await trio.sleep(pair.lasts_s / 2)
                await self._repair()
            else:
                nursery.start_soon(self._happen, pair.first)
            await trio.sleep(pair.gap_s)
            has_happened = await self._happen(pair.second)
        if not has_happened:  # the first event may have occupied the same operator
            await self._happen(pair.second)
        await trio.sleep(pair.lasts_s)
        await self._observer.check_settled()

    async def _happen(self, name: str) -> bool:
        log.info("WEEK begins: %s [%s]", name, self._world.describe())
        self._group.forcing.reset()
        with suppress(InapplicableError):
            await EVENTS[name].play(Scene(self._group, self._observer))
            self._findings.note(name)
            return True
        return False

    async def _repair(self) -> None:
        self._findings.note("repairs", self._world.describe())
        await self._group.repair()

    async def _finish(self) -> None:
        """A job that has ended is started again as a plain node, if another member needs it."""
        deadline_s = trio.current_time() + _END_S
        differing_s = 0.0
        while trio.current_time() < deadline_s and differing_s < SETTLE_S:
            if await self._world.within(_REPAIR_S, self._have_finished):
                if await self._observer.results.agree() and self._have_finished():
                    self._findings.note("ends_checked")
                    for node in self._group.members:
                        node.set_clock(0.0)
                    await self._observer.check_end()
                    return
                differing_s += _REPAIR_S
                await trio.sleep(_REPAIR_S)
            await self._group.repair(stays=True)
            if any(map(is_refused, self._group.members)):  # by a team's next run
                await invite_strangers(Scene(self._group, self._observer))
        if differing_s >= SETTLE_S:
            self._findings.fail("models_differing", "the members export no common final model")
        else:
            self._findings.fail("unfinished", self._world.describe())
        await trio.sleep_forever()

    def _have_finished(self) -> bool:
        members = self._group.members
        if self._group.to_undo or not all(map(_has_finished, members)):
            return False
        runs = (run_of(node, newest=newest) for node in members for newest in (False, True))
        return len(set(map(revision_of, runs))) == 1

    async def _check_first_run(self) -> None:
        group = self._group
        if self._findings.counts["start_next_run"] or group.run.kind.mode == "routed":
            self._findings.excuses({Exemption.NO_RESULT: not self._findings.models})
            return
        runs = {r.spec.name: r.spec for r in stored_runs(group.owner.state_dir) if r.spec}
        if len(runs) > 1:
            await self._observer.results.check_earlier_run(group.owner, runs[group.run.name])


def _has_finished(node: Node) -> bool:
    if not node.is_running:
        return node.has_ended_job
    return bool(node.progress.finished) and not node.status()["services"]["team"]["queued"]

"""The `Audits` cores of a pipeline's members, on a network that loses, repeats and delays reports.

A model stands in for the ledger and the copies. It commits a step every few seconds, and returns to
the step that the leader asks for. An examination takes time, and may end without a verdict.
"""

import random
from dataclasses import replace
from functools import partial

from murmura.protocols.core import Received, Send
from murmura.protocols.pipeline.audits.core import Audits
from murmura.protocols.pipeline.audits.disputes import AuditState
from murmura.protocols.pipeline.audits.events import Examined, Observed, Situation, StepChosen
from murmura.protocols.pipeline.view import Ballot, MemberTally, Record, began_with
from testkit.protocols.pipeline.swarm import SETTINGS, members
from tests.sim.engine.clock import Clock

STEPS = 30
_STEP_S = 4


class AuditWorld:
    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.clock = Clock()
        self.settings = replace(SETTINGS, stages=3, steps=STEPS)
        hosts = members((0, 1, 2, *rng.sample(range(3), rng.randint(0, 2))))
        self.peers = [member.peer for member in hosts]
        self.record = Record(index=0, step=0, lead=rng.choice(self.peers), members=hosts)
        self.faulty = {}
        """Host -> the last step that it computes correctly."""
        self.returns = []
        """The steps to which the run has returned."""
        self._loss = rng.choice((0.0, 0.1, 0.3))
        self.cores = {peer: self._new_core(peer, AuditState()) for peer in self.peers}
        self._tick(0)

    def restart(self, peer):
        core = self.cores[peer]
        self.cores[peer] = self._new_core(peer, core.state, core.account)

    def cast(self, sender, receiver, report):
        for _ in range(self.rng.choices((0, 1, 2), (self._loss, 1, self._loss))[0]):
            self.clock.after(self.rng.expovariate(2), self._deliver, sender, receiver, report)

    def _deliver(self, sender, receiver, report):
        self._feed(receiver, Received(self.clock.now_s, sender, report))

    def _situation(self, peer):
        return Situation(
            record=self.record,
            leader=self.record.lead,
            unix_s=self.clock.now_s,
            takes_part=peer in self.record.view,
            copied_steps=range(STEPS),
            resumable_steps=range(STEPS),
        )

    def _new_core(self, peer, stored, account=None):
        nobody = ().__contains__
        situation = self._situation(peer)
        return Audits(
            peer,
            self.settings,
            situation,
            stored,
            excludes=nobody,
            is_expelled=nobody,
            account=account,
        )

    def _feed(self, peer, event):
        core = self.cores[peer]
        for effect in core.handle(event):
            if isinstance(effect, Send):
                self.cast(peer, effect.peer, effect.message)
            else:
                done = partial(self._examined, peer, core, effect)
                self.clock.after(self.rng.uniform(0, 10), done)

    def _examined(self, peer, core, order):
        subject = order.subject
        outcome = "failed" if subject.step >= self.faulty.get(subject.host, STEPS) else "passed"
        if (order.accuser or subject.step < STEPS - 1) and self.rng.random() < 0.3:
            outcome = self.rng.choice(("no-trace", "no-copy", "downloading"))
        if core is self.cores[peer]:
            self._feed(peer, Examined(self.clock.now_s, subject, outcome))

    def _tick(self, second):
        if second and second % _STEP_S == 0:
            self._decide()
        for peer in self.peers:
            self._feed(peer, Observed(self.clock.now_s, self._situation(peer)))
        self.clock.after(1, self._tick, second + 1)

    def _decide(self):
        before = self.record
        leader = self.cores[before.lead]
        if (step := leader.step_max) is not None:
            kept = tuple(m for m in before.members if not leader.is_suspended(m.peer))
            if all(self.cores[member.peer].step_max is not None for member in kept):
                term = before.epoch + 1
                began = began_with(before, term, step)
                self.record = Record(
                    index=0, epoch=term, began=began, step=step, lead=kept[0].peer, members=kept
                )
                self.returns.append(step)
        elif not leader.halts and before.step < STEPS:
            self.record = replace(
                before,
                step=before.step + 1,
                reduced_at=Ballot(0, before.lead),
                tallies=tuple(MemberTally(peer, b"\1") for peer in before.view),
            )
            if self.record.step == STEPS or (before.step and not leader.is_busy):
                for peer in before.view:
                    self._feed(peer, StepChosen(self.clock.now_s, self.record, before.view))

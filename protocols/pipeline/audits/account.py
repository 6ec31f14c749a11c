"""Accounts for every step of the model: whose work on it has no audit covered?

Invariant: a step of a host stays unchecked until that same host passes an audit of that step or a
later one. Its replacement's audit says nothing about it. A step whose record this node has missed
is unchecked too, until a member's account says otherwise.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Annotated, Final

from murmura.protocols.ids import PeerID
from murmura.protocols.models.model_standing import Steps
from murmura.protocols.pipeline.audits.assigning import AUDITED_REPLICAS_MAX
from murmura.protocols.pipeline.view import (
    Index,
    Record,
    View,
    is_of_history,
    parted_at,
    term_of_step,
)
from murmura.protocols.schema import Natural, Size

WORK_MAX: Final = 256


@dataclass(frozen=True, slots=True)
class Work:
    """Consecutive steps on which a host has worked. With None, it may be any host."""

    first: Index
    last: Index
    host: PeerID | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Repeat:
    """The decision to train the run's last step again, because its audit was interrupted."""

    term: Natural
    """The term that has committed that step."""
    step: Index
    back_to: Index

    def is_due(self, record: Record) -> bool:
        return (term_of_step(record), record.step) == (self.term, self.step)


@dataclass(frozen=True, slots=True, kw_only=True)
class Account:
    """Describes the model after one step. Each member stores its own, and casts it to the others."""

    term: Natural = 0
    step: Index = 0
    unchecked: Annotated[tuple[Work, ...], Size(0, WORK_MAX)] = ()
    repeat: Repeat | None = None
    settled: bool = False
    """The run has ended with this step, so the model may have been taken home."""

    def unchecked_steps(self, step: int) -> tuple[Steps, ...]:
        """Return those of the model after a step of this history."""
        return steps_of(self.at(step).unchecked)

    def at(self, step: int) -> Account:
        """Return the account of an earlier step, or of a later one about which nothing is known."""
        if step == self.step:
            return self
        work = (*self.unchecked, Work(self.step + 1, step))
        kept = (replace(each, last=min(each.last, step)) for each in work)
        return replace(self, step=step, settled=False)._with(kept)

    def following(self, record: Record, before: View) -> Account:
        """Return the account after the run's newest record. `before` has decided that record."""
        account = self
        if record.epoch != self.term:
            account = replace(self.at(self._step_shared_with(record)), term=record.epoch)
        if not record.commits_step or record.step <= account.step:
            return account.at(record.step)
        hosts = {peer for peer, counted in record.counted.items() if counted}
        audited = {host for host in hosts if not _has_majority_check(host, before)}
        checked = hosts - audited
        work = [each for each in account.at(record.step - 1).unchecked if each.host not in checked]
        work += [Work(record.step, record.step, host) for host in audited]
        return replace(account, step=record.step, settled=False)._with(work)

    def without(self, checked: Work) -> Account:
        """Return the account after a host's audit has covered this work."""
        own = [each for each in self.unchecked if each.host == checked.host]
        others = (each for each in self.unchecked if each.host != checked.host)
        earlier = (replace(each, last=min(each.last, checked.first - 1)) for each in own)
        later = (replace(each, first=max(each.first, checked.last + 1)) for each in own)
        return self._with((*others, *earlier, *later))

    def informed_by(self, member: PeerID, theirs: Account) -> Account:
        """Keep only what a member's account leaves unchecked too. It has no say about its own work."""
        if theirs.term != self.term:
            return self
        doubted = _steps_by_host(theirs.at(self.step).unchecked)
        work: list[Work] = []
        for ours in self.unchecked:
            work += [ours] if ours.host == member else _overlaps(ours, doubted)
        return self._with(work)

    def _step_shared_with(self, record: Record) -> int:
        if not is_of_history(record, self.term, 0):
            return 0  # the winner of a fork does not record where the loser has parted from it
        shared = parted_at(record, self.term, self.step)
        return self.step if shared is None else min(shared, self.step)

    def _with(self, work: Iterable[Work]) -> Account:
        """Beyond the limit, the oldest entries become one that names no host."""
        by_host = _steps_by_host(work)
        joined = [Work(first, last, host) for host in by_host for first, last in by_host[host]]
        joined.sort(key=lambda each: (each.last, each.first, each.host or b""))
        if len(joined) > WORK_MAX:
            oldest, newer = joined[: 1 - WORK_MAX], joined[1 - WORK_MAX :]
            joined = [Work(min(each.first for each in oldest), oldest[-1].last), *newer]
        return replace(self, unchecked=tuple(joined))


def steps_of(work: Iterable[Work]) -> tuple[Steps, ...]:
    """Return the steps that any of this work includes, in order."""
    spans: list[Steps] = []
    for first, last in sorted((each.first, each.last) for each in work if each.first <= each.last):
        if spans and first <= spans[-1][1] + 1:
            spans[-1] = spans[-1][0], max(spans[-1][1], last)
        else:
            spans.append((first, last))
    return tuple(spans)


def _steps_by_host(work: Iterable[Work]) -> dict[PeerID | None, tuple[Steps, ...]]:
    grouped = defaultdict[PeerID | None, list[Work]](list)
    for each in work:
        grouped[each.host].append(each)
    return {host: steps_of(found) for host, found in grouped.items()}


def _overlaps(ours: Work, theirs: dict[PeerID | None, tuple[Steps, ...]]) -> Iterator[Work]:
    for host in theirs if ours.host is None else (ours.host, None):
        for first, last in theirs.get(host, ()):
            if first <= ours.last and ours.first <= last:
                yield Work(max(first, ours.first), min(last, ours.last), ours.host or host)


def _has_majority_check(host: PeerID, view: View) -> bool:
    member = view.find(host)
    return member is not None and len(view.replicas(member.stage)) > AUDITED_REPLICAS_MAX

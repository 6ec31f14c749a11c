"""What a gossip team shows to people: the members' contributions, and warnings."""

from __future__ import annotations

from murmura.protocols.gossip.roster import Roster
from murmura.protocols.gossip.tally import FASTER_MAX, Tally
from murmura.protocols.gossip.team import Team
from murmura.protocols.member.contributions.ledger import Ledger
from murmura.protocols.shown import counted


class Credits:
    """Moves accepted work to the ledger, which takes at most one batch per member and step."""

    def __init__(self, ledger: Ledger, tally: Tally, roster: Roster, *, batch: int) -> None:
        self._ledger = ledger
        self._tally = tally
        self._roster = roster
        self._batch = batch
        self._step = tally.position // batch

    def record(self, step: int) -> None:
        if step > self._step:
            limit = (step - self._step) * self._batch
            samples = {peer: min(count, limit) for peer, count in (+self._tally.accepted).items()}
            self._ledger.accept(step, dict.fromkeys(self._roster.trusted, 0) | samples)
            self._tally.accepted.subtract(samples)
            self._step = step


def team_warnings(team: Team) -> tuple[str, ...]:
    if team.final and (count := team.agreement.dissenters):
        return (f"the final model differs from that of {counted(count, 'other member')}",)
    work = team.divided
    furthest = max((member.report.position for member in team.roster.trusted.values()), default=0)
    if work is None or furthest <= work.position + max(work.total // 10, 2 * work.tally.slack):
        return ()
    return (
        f"a member reports step {min(furthest, work.total) // work.per_step:,}, but no member counts"
        f" for more than {FASTER_MAX} times the others' work; its final model is taken if it proves"
        " better",
    )

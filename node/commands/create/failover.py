"""`--failover`: lets a run continue without an operator when many hosts are lost at once."""

from __future__ import annotations

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.draft import Draft
from murmura.node.modes import info_of
from murmura.protocols.learning.notes import Say, Topic
from murmura.protocols.shown import duration
from murmura.swarm.runtime.planning.tables import Commented


def with_failover(draft: Draft, choices: Choices, say: Say) -> Draft:
    if not choices.failover:
        return draft
    run = draft.run()
    if (prepare := info_of(run.mode).prepare_failover) is None:
        say(Topic.MEMBERS.summary("Failover: not needed, since any one member can continue alone"))
        return draft
    seconds = 60 * choices.failover
    keys, source = prepare(run)
    say(Topic.MEMBERS.summary(f"Failover: after {duration(seconds)}, survivors continue {source}"))
    limit = Commented(seconds, "then the run continues without its missing members")
    return draft.with_keys(run.mode, keys).with_keys("deadlines", {"failover_s": limit})

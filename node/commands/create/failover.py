"""`--failover`: lets a split model continue without an operator when many hosts are lost at once."""

from __future__ import annotations

from typing import Final

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.draft import Draft
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.notes import Say, Topic
from murmura.protocols.pipeline.settings import PipelineSpec, pipeline_of
from murmura.protocols.shown import counted, duration
from murmura.swarm.planning.tables import Commented

_KEEPERS: Final = 2


def with_failover(draft: Draft, choices: Choices, say: Say) -> Draft:
    if not choices.failover:
        return draft
    run = draft.run()
    seconds = 60 * choices.failover
    rule = f"Failover: after {duration(seconds)} without the missing members, the others continue"
    if isinstance(run.table, MoeSpec):
        draft = draft.with_keys(run.mode, {"keepers": Commented(_KEEPERS, "backups per expert")})
        note = Topic.MEMBERS.summary(f"{rule}; each expert has {counted(_KEEPERS, 'backup')}")
    elif not isinstance(run.table, PipelineSpec):
        say(Topic.MEMBERS.summary("Failover: not needed, since any one member can continue alone"))
        return draft
    elif pipeline_of(run).copies:
        note = Topic.MEMBERS.summary(f"{rule} from their newest complete copy")
    else:
        note = Topic.MEMBERS.warning(
            "members keep no copies of these stages, so a failover needs a surviving host of each"
        )
    say(note)
    limit = Commented(seconds, "then the run continues without its missing members")
    return draft.with_keys("deadlines", {"failover_s": limit})

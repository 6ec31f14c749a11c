"""Members chat through a pipeline's stages with drafts, whatever else is happening."""

from __future__ import annotations

import itertools
from typing import Final

import trio

from benchmarks.week.group import BASE_MODEL, Group
from testkit.world.processes import CRASHED, KILLED

_EVERY_S: Final = 20.0


async def keep_asking(group: Group) -> None:
    """An answer may be refused, but must not crash or hang. The other checks watch training."""
    await group.world.until(group.active)
    for turn in itertools.count():
        await trio.sleep(_EVERY_S)
        if nodes := [node for node in group.active() if node not in group.busy]:
            line = f"chat --draft {BASE_MODEL.absolute()} --max-tokens 4 --seed {turn}"
            command = await nodes[turn % len(nodes)].murmura(line, stdin="Why?")
            if command.code in (CRASHED, KILLED):
                group.findings.fail("unfinished", f"`{line}` has crashed or hung: {command}")
            group.findings.counts["answers_refused" if command.code else "answers"] += 1

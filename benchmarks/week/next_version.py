"""After the end, the owner edits its data and repeats `murmura train`. Followers must come along."""

from __future__ import annotations

import shutil
from functools import partial
from typing import Final

from benchmarks.week.events.scene import Scene
from murmura.node.stored.history.contributions import read_ledger
from testkit.world.inputs import write_text
from testkit.world.node import Node

_OPTIONS: Final = "--tokens 1024 --batch 4 --context 16"
_REFUSAL_S: Final = 10.0


async def start_next_version(scene: Scene) -> None:
    group = scene.group
    owner, *members = group.members
    group.findings.note("next_versions")
    for node in group.members:
        await scene.stop(node)
    group.is_revised = True
    if group.job_export(owner).is_dir():  # the next version is a byte model, in one file
        shutil.rmtree(group.job_export(owner))
    write_text(group.run.write_data(owner), member=9, paragraphs=200)
    for node in members:
        group.change_command(
            node, f"--export {group.job_export(node)} --exit-when-done", "--follow"
        )
    group.change_command(owner, "--exit-when-done", f"--exit-when-done {_OPTIONS}")


async def invite_strangers(scene: Scene) -> None:
    """The owner sends its new invite to those that are refused, and have no accepted work.

    Such a member may never have met the owner's node during the first run, and gets no new data.
    """
    group = scene.group
    owner = group.owner
    ledgers = map(read_ledger, owner.state_dir.glob("runs/*/"))
    credited = {entry.peer for ledger in ledgers for entry in ledger.entries if entry.samples}
    for node in group.members:
        if node is owner or node.peer_id in credited:
            continue
        if await group.world.within(_REFUSAL_S, partial(is_refused, node)):
            group.findings.note("new_invites", node)
            if not owner.is_running:
                group.bring_back(owner, stays=True)
                await group.world.until(lambda: owner.run)
            await group.invite_again(node, owner)


def is_refused(node: Node) -> bool:
    return any("ask the owner for a new invite" in line for line in node.log)

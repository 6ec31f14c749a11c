"""After the end, the owner edits its data and repeats `murmura train`. Followers must come along."""

from __future__ import annotations

import shutil
from typing import Final

from benchmarks.week.events.scene import Scene
from testkit.world.inputs import write_text

_OPTIONS: Final = "--tokens 1024 --batch 4 --context 16"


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

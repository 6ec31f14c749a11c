"""What the operator is told about experts whose work the run has lost."""

import dataclasses

import pytest
import trio

from murmura.moe.storage.losses import Losses
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.swarm.runtime.state.abandoned import abandoned_checkpoints, scan_abandoned
from testkit.moe.keepers import CONFIG, UIDS
from testkit.node.run.checkpointing import COMPUTE, RUN, part, unwritable


@pytest.mark.parametrize("failing", [0, 1])
def test_the_warning_says_which_share_of_the_lost_experts_is_on_disk(tmp_path, failing):
    losses = Losses(Checkpoints(CONFIG, tmp_path, RUN))

    async def main():
        for index, uid in enumerate(UIDS[:2]):
            name = f"expert/{uid}"
            lost = unwritable(name) if index == failing else dataclasses.replace(part(5), name=name)
            await losses.note(uid, lost, COMPUTE, steps=40)

    trio.run(main)
    (item,) = scan_abandoned(tmp_path)
    (warning,) = losses.warnings
    assert len(abandoned_checkpoints(tmp_path, RUN)) == 1
    assert warning.startswith("2 experts lost")
    assert warning.endswith(f"{item.checkpoint}, except for 1 expert that could not be written")

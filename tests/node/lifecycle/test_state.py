"""What a person is told of a node that is not ready yet."""

from __future__ import annotations

import pytest
import trio

from murmura.node.machine.lifecycle.state import NodeLifecycle
from murmura.protocols.member.lifecycle import LifecycleState


@pytest.mark.trio
def test_a_node_that_is_not_ready_says_what_it_is_at_now() -> None:
    async def main() -> None:
        lifecycle = NodeLifecycle(isolated_after_s=30.0, first=True, drain_s=20.0)
        lifecycle.started()
        lifecycle.needs_state("collective", "loading torch")
        assert lifecycle.snapshot.reason == "looking for peers"
        lifecycle.joined("first node of a new swarm")
        for reason in ("loading torch", "reading the data"):
            lifecycle.needs_state("collective", reason)
            assert lifecycle.snapshot.state is LifecycleState.SYNCING
            assert lifecycle.snapshot.reason == f"collective: {reason}"
        lifecycle.has_state("collective", "training")
        assert lifecycle.snapshot.reason == "collective: training"

    trio.run(main)

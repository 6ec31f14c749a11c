"""What a person is told of a node that is not ready yet."""

from __future__ import annotations

import pytest
import trio

from murmura.node.life.state import NodeLife
from murmura.protocols.life import LifeState


@pytest.mark.trio
def test_a_node_that_is_not_ready_says_what_it_is_at_now() -> None:
    async def main() -> None:
        life = NodeLife(isolated_after_s=30.0, first=True, drain_s=20.0)
        life.started()
        life.needs_state("collective", "loading torch")
        assert life.snapshot.reason == "looking for peers"
        life.joined("first node of a new swarm")
        for reason in ("loading torch", "reading the data"):
            life.needs_state("collective", reason)
            assert life.snapshot.state is LifeState.SYNCING
            assert life.snapshot.reason == f"collective: {reason}"
        life.has_state("collective", "training")
        assert life.snapshot.reason == "collective: training"

    trio.run(main)

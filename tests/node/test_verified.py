"""A verified run in whole nodes on the in-memory network: a member that lies is banned by all others, and they go on."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio
from torch import Tensor

from murmura.protocols.ids import PeerID
from murmura.protocols.verification import audit
from murmura.swarm.collective.mode import CollectiveMode
from murmura.swarm.collective.peer import CollectivePeer
from murmura.swarm.collective.replica.replica import Replica
from testkit.node.collective_runs import train
from testkit.node.nodes import World, invite_of
from tests.node.security.worlds import play, until_banned

pytestmark = pytest.mark.trio

RUN = """
name = "v"
mode = "collective"
[data]
kind = "digits"
[model]
kind = "mlp"
layers = 2
width = 16
[optimizer]
lr = 1e-2
warmup_steps = 0
[training]
batch = 16
steps = 100000
[collective]
local_steps = 4
aggregate = "clip"
peers_to_start = 4
gather_floor_s = 0.2
gather_ceiling_s = 2.0
[security]
verify = true
"""


def test_a_liar_is_banned_by_everybody_and_the_others_go_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    liars: set[PeerID] = set()
    honest = Replica.outer_gradient

    def outer_gradient(self: Replica, fragment: int) -> Tensor:
        true = honest(self, fragment)
        return -true if self.inner._me in liars else true

    monkeypatch.setattr(Replica, "outer_gradient", outer_gradient)

    async def script(world: World) -> None:
        first = await world.node(run=world.run_file(RUN))
        nodes = [first, *[await world.node(join=invite_of(first)) for _ in range(3)]]
        liar = nodes.pop()
        liars.add(liar.peer_id)
        for node in (*nodes, liar):
            await node.joining.run_known.wait()
            world.nursery.start_soon(node.machine.services.keep_running, node.machine.banning)
        services = [await train(world, node) for node in nodes]
        await train(world, liar)
        while not all(node.machine.banning.is_banned(liar.peer_id) for node in nodes):  # noqa: ASYNC110
            await trio.sleep(0.05)
        modes = [service._mode for service in services]
        assert all(isinstance(mode, CollectiveMode) for mode in modes)
        before = [mode.detail()["rounds"] for mode in modes]
        while any(  # noqa: ASYNC110
            mode.detail()["rounds"] < then + 3 or mode.detail()["group"] != 3
            for mode, then in zip(modes, before, strict=True)
        ):
            await trio.sleep(0.05)
        assert [ban.peer for node in nodes for ban in node.machine.banning.live()] == 3 * [
            liar.peer_id
        ]

    play(tmp_path, script)


@pytest.mark.slow
def test_a_member_that_cheats_only_in_the_last_round_is_banned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    liars: set[PeerID] = set()
    honest = Replica.outer_gradient

    def outer_gradient(self: Replica, fragment: int) -> Tensor:
        return honest(self, fragment) * (-1 if self.inner._me in liars else 1)

    monkeypatch.setattr(Replica, "outer_gradient", outer_gradient)
    monkeypatch.setattr(audit, "draw_pairs", lambda *args, **named: {})  # no lucky draw
    step, arrived, everybody = CollectivePeer._train, set(), trio.Event()

    async def step_together(self, wanted):
        """A member that started late would miss the only round."""
        arrived.add(self)
        if len(arrived) == 4:
            everybody.set()
        await everybody.wait()
        await step(self, wanted)

    monkeypatch.setattr(CollectivePeer, "_train", step_together)
    one_round = RUN.replace("100000", "4").replace("= 0.2", "= 30.0").replace("= 2.0", "= 30.0")

    async def script(world: World) -> None:
        first = await world.node(run=world.run_file(one_round + "probation = 0\n"))
        nodes = [first, *[await world.node(join=invite_of(first)) for _ in range(3)]]
        liars.add(liar := nodes[-1].peer_id)
        for node in nodes:
            await node.joining.run_known.wait()
            await train(world, node)
        for node in nodes[:-1]:
            await until_banned(node, liar)
            assert len(node.machine.banning.live()) == 1

    play(tmp_path, script)


def test_a_new_node_says_that_it_uses_the_cpu_and_accepts_no_judges(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def script(world: World) -> None:
        mode = (await train(world, await world.node(run=world.run_file(RUN))))._mode
        while mode._model is None:  # noqa: ASYNC110
            await trio.sleep(0.01)
        mode._claims[PeerID(b"stranger")] = 0
        assert not mode.judges()

    play(tmp_path, script)
    assert "verified run trains on the CPU" in caplog.text

"""Peers of a collective run on the in-memory network, with an averager in memory: what is left to it is tested by itself."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from murmura.protocols.collective.messages import RoundBegins, StatusWanted, encode_message
from murmura.protocols.collective.rounds import FIRST_HASH
from murmura.protocols.models.state_calls import STATE_SERVICE, StateCall
from murmura.protocols.schema import encode
from murmura.protocols.wire.replies import Hello
from murmura.swarm.collective.defences.base import Defence
from murmura.swarm.collective.peer import COLLECTIVE_SERVICE
from murmura.swarm.collective.replica.history import History
from murmura.swarm.runtime.calls import Caller, CallError
from testkit.fakes.signer import SeededSigner
from testkit.swarm.collective.collective_peers import RUN, TASK, Scene, play

pytestmark = pytest.mark.trio


def test_peers_end_with_the_same_outer_parameters_which_have_learned(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        one, other = await scene.pair()
        scene.go.set()
        await scene.until(lambda: one.finished and other.finished)
        assert torch.equal(one.outer(), other.outer())
        assert torch.equal(one.replica.learner.flat, one.outer())
        before = TASK.evaluate(TASK.build(RUN.seed))
        assert one.looks[-1].loss < before.loss / 2
        assert not any(one.guard.faults().values())

    play(tmp_path, script)


@pytest.mark.soak
def test_a_round_that_one_peer_misses_costs_nothing_but_a_fetch(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        scene.step_s = 0.02
        one, other = await scene.pair()
        other.averager.aborts = lambda version: version == 30
        scene.go.set()
        await scene.until(lambda: one.finished and other.finished)
        assert other.peer.core.state.missed >= 1
        assert other.peer.core.state.progress.adoptions >= 1
        assert torch.equal(one.outer(), other.outer())

    play(tmp_path, script)


def test_a_late_peer_fetches_the_outer_state_and_a_killed_one_is_not_missed(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        scene.step_s = 0.03
        one, other = await scene.pair()
        scene.go.set()
        await scene.until(lambda: one.peer.core.state.step >= 18)
        late = await scene.add(2)
        await scene.until(lambda: late.peer.core.state.ready)
        assert late.peer.core.state.progress.adoptions >= 2
        await scene.until(lambda: late.peer.core.state.rounds >= 1)
        scene.kill(other)
        await scene.until(lambda: one.finished and late.finished)
        assert torch.equal(one.outer(), late.outer())

    play(tmp_path, script)


def test_a_mean_that_is_not_finite_changes_nothing(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        one, other = await scene.pair()
        for node in (one, other):
            node.peer.defence = Defence()  # with screening, each would continue alone
            node.averager.change = lambda mean: mean * float("inf")
        before = one.outer().clone()
        scene.go.set()
        await scene.until(
            lambda: one.peer.core.state.missed >= 3 and other.peer.core.state.missed >= 3
        )
        assert torch.equal(one.outer(), before)
        assert one.peer.core.state.rounds == 0

    play(tmp_path, script)


def test_what_makes_no_sense_is_refused_or_blamed(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        node = await scene.add(0, founds=True)
        host = scene.network.join(SeededSigner(9).peer_id)
        caller = Caller(host, hello=Hello(run=RUN.run_id))
        await scene.nursery.start(caller.run)

        async def call(service: str, message: Any) -> None:
            await caller.call(node.me, service, message, deadline_s=5.0)

        await call(COLLECTIVE_SERVICE, encode_message(StatusWanted()))
        for part in ("outer/2", "outer/-1", "outer/x", "outer/", "model", "outer/0/0", "outer/٣"):
            with pytest.raises(CallError, match="does not hold"):
                await call(STATE_SERVICE, encode(StateCall(part=part, version=None)))
        await call(STATE_SERVICE, encode(StateCall(part="outer/1", version=None)))
        assert not any(node.guard.faults().values())
        beyond = RoundBegins(200, 10, FIRST_HASH)
        await call(COLLECTIVE_SERVICE, encode_message(beyond))
        assert sum(node.guard.faults().values()) == 1
        with pytest.raises(CallError):
            await call(COLLECTIVE_SERVICE, {"tag": "standing", "body": {}})
        assert sum(node.guard.faults().values()) == 2

    play(tmp_path, script)


def test_an_outer_state_of_a_step_that_the_run_has_not_is_not_adopted(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        liar = await scene.add(0, founds=True)
        hashes = (b"x" * 16, FIRST_HASH)
        for index, fragment in enumerate(liar.peer.core.state.fragments):
            fragment.version, fragment.hashes = 1 << 40, hashes
            liar.replica.histories[index] = History(1 << 40, hashes)
        late = await scene.add(1)
        await scene.until(lambda: bool(late.guard.faults()) or bool(late.replica.version))
        assert late.guard.faults().get(liar.me)
        assert late.replica.version == 0
        assert late.peer.core.state.progress.adoptions == 0

    play(tmp_path, script)

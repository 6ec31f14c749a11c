"""The shell of a gossip peer on the in-memory network: what it takes, and what it refuses from whoever is in the run."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest
import torch
import trio

from murmura.node.machine.host.identity import verify_signature
from murmura.protocols.gossip.messages import (
    Leaving,
    ModelOffer,
    OfferWanted,
    PushAnswer,
    decode_message_untrusted,
    encode_message,
    signed_bytes,
)
from murmura.protocols.gossip.settings import GossipSpec
from murmura.swarm.gossip.models import Models
from murmura.swarm.gossip.peer import GOSSIP_SERVICE
from murmura.swarm.runtime.calls import CallError, StreamClosedError
from murmura.swarm.training.learner.learner import Learner
from tests.swarm.gossip.gossip_peers import RUN, TASK, Scene, play

pytestmark = pytest.mark.trio


def test_a_neighbours_model_is_taken_and_averaged(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        assert await scene.verdict(scene.push(), scene.model() * 1.1) == "taken"
        while not scene.peer.core.status.averages:  # noqa: ASYNC110 - as a person looks
            await trio.sleep(0.02)
        assert not scene.models.received
        assert scene.faults == 0

    play(tmp_path, script)


def test_a_model_of_another_shape_or_dtype_is_refused_and_blamed(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        assert await scene.verdict(scene.push(), scene.model()[:-1]) == "bad"
        assert await scene.verdict(scene.push(), scene.model().half().float()[None]) == "bad"
        assert await scene.verdict(scene.push(layout=bytes(32)), scene.model()) == "bad"
        assert await scene.verdict(scene.push(part=3), scene.model()) == "bad"
        assert await scene.verdict(scene.push()) == "bad"
        assert scene.faults == 5
        assert not scene.models.received

    play(tmp_path, script)


@pytest.mark.parametrize("value", [float("nan"), float("inf"), 3e38])
def test_numbers_that_are_not_finite_are_refused_and_blamed(tmp_path: Path, value: float) -> None:
    async def script(scene: Scene) -> None:
        model = scene.model()
        model[7], model[8] = value, -value
        assert await scene.verdict(scene.push(), model) == "non-finite"
        assert scene.faults == 1
        assert not scene.models.received

    play(tmp_path, script)


def test_an_old_model_sent_again_is_refused(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        push = scene.push()
        assert await scene.verdict(push, scene.model()) == "taken"
        assert await scene.verdict(push, scene.model()) == "old"

    play(tmp_path, script)


def test_a_thousand_models_of_one_sender_hold_the_memory_of_one(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        for _ in range(1000):
            await scene.verdict(scene.push(), scene.model())
            assert len(scene.models.received) <= 1
        assert scene.models.bytes_held <= 5 * scene.model().nbytes

    play(tmp_path, script)


def test_who_is_no_neighbour_is_refused_and_not_blamed(tmp_path: Path) -> None:
    """It may know of us before the directory has told us of it."""

    async def script(scene: Scene) -> None:
        assert await scene.verdict(scene.push(), scene.model()) == "unknown"
        assert not scene.models.received
        assert scene.faults == 0

    play(tmp_path, script, known=False)


def test_a_push_larger_than_the_model_is_not_received(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        with pytest.raises((StreamClosedError, CallError)):
            await scene.verdict(scene.push(), torch.zeros(scene.model().numel() * 2))
        assert scene.faults == 1

    play(tmp_path, script)


def test_an_offer_is_signed_by_who_makes_it(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        while not scene.peer.core.status.sequence:  # noqa: ASYNC110 - as a person looks
            await trio.sleep(0.02)
        answer = await scene.caller.call(
            scene.own, GOSSIP_SERVICE, encode_message(OfferWanted()), deadline_s=10.0
        )
        offer = decode_message_untrusted(answer.message)
        assert isinstance(offer, ModelOffer)
        signed = signed_bytes(RUN.run_id, scene.own, offer)
        assert verify_signature(scene.own, signed, offer.signature)
        forged = dataclasses.replace(offer, trained=offer.trained + 1)
        assert not verify_signature(
            scene.own, signed_bytes(RUN.run_id, scene.own, forged), offer.signature
        )

    play(tmp_path, script)


def test_an_offer_includes_the_averages_since_the_last_push(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        core, models = scene.peer.core, scene.models
        while not core.status.sequence:  # noqa: ASYNC110 - polls
            await trio.sleep(0.02)
        core._pushes.has_room = lambda now_s: False  # as on a slow link
        assert await scene.verdict(scene.push(), scene.model() * 1.1) == "taken"
        while not (core.status.averages and core.settled_base):  # noqa: ASYNC110 - polls
            await trio.sleep(0.02)
        answer = await scene.caller.call(
            scene.own, GOSSIP_SERVICE, encode_message(OfferWanted()), deadline_s=10.0
        )
        offer = decode_message_untrusted(answer.message)
        assert not torch.equal(models.base, models.newest)
        assert offer.root == models.hashed(models.base, offer.sequence).manifest.root

    play(tmp_path, script)


def test_what_asks_for_nothing_is_blamed(tmp_path: Path) -> None:
    async def script(scene: Scene) -> None:
        with pytest.raises(CallError):
            await scene.caller.call(
                scene.own, GOSSIP_SERVICE, encode_message(PushAnswer("taken")), deadline_s=10.0
            )
        assert scene.faults == 1
        await scene.caller.cast(scene.own, GOSSIP_SERVICE, encode_message(Leaving()))

    play(tmp_path, script)


def test_a_rollback_before_the_first_snapshot_keeps_a_resumed_model() -> None:
    learner = Learner(RUN, TASK, TASK.batches(0, salt=b""), seed=1)
    learner.train_batch()
    resumed = learner.flat.detach().clone()
    models = Models(learner, RUN.settings(GossipSpec))
    learner.train_batch()
    models.roll_back()
    assert torch.equal(learner.flat, resumed)

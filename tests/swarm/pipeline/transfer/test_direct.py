"""Direct transfers between stages train the same model as transfers through the trainer, whatever is lost."""

from __future__ import annotations

import dataclasses

import pytest
import torch
import trio

from murmura.protocols.pipeline.calls import DirectCall, PushCall, WorkCall
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import decode, encode
from murmura.swarm.pipeline.transfer.direct import DirectTransfer
from murmura.swarm.runtime.calls import Refusal
from testkit import virtual_time
from testkit.swarm.pipeline.small_swarm import SmallSwarm, call_of, open_swarm, small_run
from tests.swarm.pipeline.strangers import Stranger, stranger_at

pytestmark = pytest.mark.trio

FETCH = call_of("stage", op="fetch")
PUSH = call_of("stage", op="push")


def direct_run(*, steps: int = 6, replicas: int = 2) -> RunSpec:
    run = small_run(stages=3, steps=steps, replicas=replicas)
    return dataclasses.replace(run, table=dataclasses.replace(run.table, direct=True))


async def six_nodes(swarm: SmallSwarm) -> None:
    for _ in range(6):
        await swarm.node()


def test_stages_train_together_what_one_process_trains() -> None:
    async def main() -> None:
        async with open_swarm(direct_run()) as swarm:
            await six_nodes(swarm)
            fetched = [trio.Event() for _ in swarm.nodes]
            pushed = [trio.Event() for _ in swarm.nodes]
            for node, fetch, push in zip(swarm.nodes, fetched, pushed, strict=True):
                node.at(FETCH, fetch.set)
                node.at(PUSH, push.set)
            await swarm.finished()
            for node, fetch, push in zip(swarm.nodes, fetched, pushed, strict=True):
                if node.peer.ledger.member.stage < 2:  # activations are fetched, gradients pushed
                    assert fetch.is_set()
                    assert push.is_set()
            swarm.check_equals_reference()

    virtual_time.run(main)


@pytest.mark.sampled
@pytest.mark.parametrize("fault", ["forgets", "crashes", "is cut off"])
def test_what_is_gone_is_made_again(fault: str) -> None:
    """In the moment in which a neighbour asks for it."""

    async def main() -> None:
        async with open_swarm(direct_run(steps=8)) as swarm:
            await six_nodes(swarm)
            await swarm.until_step(2)
            victim = swarm.member_of(1, but=swarm.nodes[0])
            action = {
                "forgets": lambda: victim.peer.direct_transfer.clear(),
                "crashes": victim.crash,
                "is cut off": victim.cut,
            }[fault]
            lost = trio.Event()

            def lose() -> None:
                action()
                lost.set()

            victim.at(FETCH, lose)
            await swarm.until(lost.is_set)
            if fault == "is cut off":
                swarm.nodes.remove(victim)
            await swarm.finished()
            swarm.check_equals_reference()

    virtual_time.run(main)


@pytest.mark.slow
def test_without_room_all_goes_through_the_trainer() -> None:
    async def main() -> None:
        async with open_swarm(direct_run()) as swarm:
            swarm.spare_bytes = 0
            await six_nodes(swarm)
            fetched = trio.Event()
            for node in swarm.nodes:
                node.at(FETCH, fetched.set)
            await swarm.finished()
            assert not fetched.is_set()
            swarm.check_equals_reference()

    virtual_time.run(main)


async def train_without_replicas() -> list[bool]:
    """Train three stages, and return for each fetch in step 2 whether it was answered with a tensor."""
    fetches: list[bool] = []
    give = DirectTransfer.give

    async def noting(transfer, peer, call):
        answer = await give(transfer, peer, call)
        if call.step == 2:  # in step 1, calls are repeated while the stages load
            fetches.append(bool(answer.tensors))
        return answer

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DirectTransfer, "give", noting)
        async with open_swarm(direct_run(steps=2, replicas=1)) as swarm:
            for stage in range(3):
                node = await swarm.node(stage=stage, train=stage == 0)
                for other in swarm.others(node):
                    swarm.network.link(node.peer_id, other).delay_s = 0.05
            await swarm.finished()
            swarm.check_equals_reference()
    return fetches


def test_stages_without_replicas_fetch_nothing() -> None:
    assert virtual_time.run(train_without_replicas) == []


def test_a_late_push_is_not_sent_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    deliver = DirectTransfer._deliver

    async def late(*arguments):
        await trio.sleep(0.2)
        return await deliver(*arguments)

    monkeypatch.setattr(DirectTransfer, "_deliver", late)
    monkeypatch.setattr("murmura.swarm.pipeline.transfer.direct._PUSH_WAIT_S", 0.0)
    fetches = virtual_time.run(train_without_replicas)
    assert fetches
    assert not any(fetches)


@pytest.mark.parametrize("code", ["busy", "failed"])
@pytest.mark.sampled
def test_a_refused_push_is_fetched(monkeypatch: pytest.MonkeyPatch, code: str) -> None:
    def refuse(*_: object) -> None:
        raise Refusal(code, "refused by the test")

    monkeypatch.setattr(DirectTransfer, "take", refuse)
    assert virtual_time.run(train_without_replicas) == [True] * (6 * 4)


def test_a_push_needs_a_lease_and_the_adjacent_stage_and_serves_one_attempt() -> None:
    async def main() -> None:
        run = small_run(replicas=1)
        run = dataclasses.replace(run, table=dataclasses.replace(run.table, direct=True))
        async with stranger_at(1, run) as trainer:
            first = trainer.swarm.member_of(0)
            member = Stranger(trainer.swarm, trainer.target, first.resources.caller, first.peer_id)
            work = decode(WorkCall, trainer.work(kind="forward", stage=0, count=False))
            x, targets = trainer.inputs()

            def push(**changes):
                changed = dataclasses.replace(work, **changes)
                return encode(PushCall(trainer=trainer.peer_id, work=changed))

            def loss(attempt: int):
                following = decode(WorkCall, trainer.work(count=False, attempt=attempt))
                options = {"input_at": first.peer_id, "pushed": True, "patience_s": 1.0}
                return encode(DirectCall(work=following, leaves=False, **options))

            assert (await trainer.refused("stage-push", push(), x))[0] == "not-here"
            assert (await member.refused("stage-push", push(kind="backward"), x))[0] == "not-here"
            assert (await member.refused("stage-push", push(grant=None), x))[0] == "bad-request"
            assert "too large" in (await member.refused("stage-push", push(), torch.cat([x, x])))[1]
            assert trainer.target.peer.direct_transfer.used_bytes == 0

            await member.call("stage-push", push(), x)
            later = loss(work.attempt + 2)
            assert (await trainer.refused("stage", later, targets))[0] == "input-gone"
            await trainer.call("stage", loss(work.attempt + 1), targets)

    virtual_time.run(main)

"""Hosts whose experts answer otherwise than their states say."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
import torch
import trio
from torch import Tensor

from murmura.moe.calls import withholding
from murmura.moe.checks.recompute import is_far
from murmura.protocols.moe import dispatch
from murmura.protocols.moe.generation import next_generation
from murmura.swarm.runtime.calls import Refusal
from testkit import virtual_time
from testkit.attacks.experts import BFLOAT16, FAULTS, Fault, accuse_falsely, inject
from testkit.moe.keepers import SPEC, UIDS, WIDTH, Keeping, keepers, spread, train, until
from testkit.patience import PATIENCE_S

ROWS = torch.tensor([[1.0, 2.0], [3.0, 4.0]])


@pytest.mark.parametrize(
    ("answer", "far"),
    [
        (ROWS, False),
        (ROWS + 0.4, False),  # a little beyond where the steps have led
        (ROWS * 1.1, False),  # another kind of machine
        (-ROWS, True),
        (torch.zeros(2, 2), True),
        (torch.full((2, 2), torch.nan), True),
        (ROWS[:1], True),
    ],
)
def test_an_answer_is_held_against_the_states_before_and_after(answer: Tensor, far: bool) -> None:
    assert is_far(answer, ROWS, ROWS + 0.2) is far


def test_where_much_was_learned_in_between_nothing_can_be_said() -> None:
    assert not is_far(torch.zeros(2, 2), ROWS, -ROWS)


@pytest.mark.trio
@pytest.mark.parametrize("code", ["not-here", "busy"])
def test_an_expert_is_taken_back_from_who_claims_and_withholds_it(
    code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(withholding, "_WITHHELD_S", 0.5)
    monkeypatch.setattr(dispatch, "AVOIDED_MAX_S", 0.1)

    async def refuse(*args: Any) -> Any:
        raise Refusal(code, "as always")

    async def main() -> None:
        async with keepers() as (_, found):
            await until(lambda: spread(found))
            host = max(found, key=lambda one: len(one.hosted))
            uid = min(host.hosted)
            await train(host, uid, 3)
            before = host.node.peer.server.experts[uid]
            thief = next(one for one in found if one is not host)
            thief.node.peer.server.forward = refuse  # type: ignore[method-assign]
            monkeypatch.setattr(thief.node.peer.server, "_expert", lambda *args: before)
            honest = [one for one in found if one is not thief]
            await until(lambda: any(uid in one.keeper.kept for one in found))
            announcer = thief.node.peer.announcer
            announce, claimed = announcer.announce, next_generation(before.epoch, random.Random(1))
            monkeypatch.setattr(
                announcer,
                "announce",
                lambda experts, *named: announce({**experts, uid: claimed}, *named),
            )
            thief.keeper.announce()
            await until(lambda: uid not in host.hosted)
            with trio.fail_after(PATIENCE_S):
                while not any(uid in one.hosted for one in honest):
                    for one in honest:
                        await one.node.peer.network._forward(uid, torch.randn(3, WIDTH), (WIDTH,))
                    await trio.sleep(0.05)
            taken = next(one for one in honest if uid in one.hosted).node.peer.server.experts[uid]
            assert taken.hosted.version >= 3
            assert torch.equal(taken.hosted.flat, before.hosted.flat)

    virtual_time.run(main)


async def step(trainers: Sequence[Keeping]) -> list[Tensor | None]:
    """Have each trainer call every expert in both directions, and return the last one's gradients."""

    def both_passes(network: Any) -> Any:
        x, grad_y = torch.randn(2, 4, WIDTH)
        found = network.forward([(uid, x) for uid in UIDS], out_row=(WIDTH,))
        return network.backward([(answered, x, grad_y) for answered in found if answered])

    for one in trainers:
        gradients = await trio.to_thread.run_sync(both_passes, one.node.peer.network)
    await trio.sleep(1.0)
    return gradients


def play(script: Any, **keys: Any) -> None:
    """Call `script(host, others)` after some sound steps."""

    async def main() -> None:
        torch.manual_seed(0)
        async with keepers(spec=replace(SPEC, snapshot_every_s=2.0, **keys)) as (_, found):
            await until(lambda: spread(found))
            *others, host = sorted(found, key=lambda one: len(one.hosted))
            for _ in range(5):
                await step(others)
            with trio.fail_after(PATIENCE_S):
                await script(host, others)

    virtual_time.run(main)


@pytest.mark.trio
@pytest.mark.sampled
@pytest.mark.parametrize("fault", [*FAULTS.values(), Fault(y=torch.neg)])
def test_the_experts_of_a_faulty_host_continue_from_before_the_fault(fault: Fault) -> None:
    async def script(host: Keeping, others: list[Keeping]) -> None:
        server = host.node.peer.server
        sound = {uid: expert.hosted.version for uid, expert in server.experts.items()}
        resumed = {}
        for one in others:
            one.keeper.on_continued = lambda uid, _, version: resumed.update({uid: version})
        inject(server, fault)
        while host.hosted or not spread(others):
            await step(others)
        assert resumed.keys() == sound.keys()
        assert not any(one.keeper.core.lost for one in others)
        affected = sorted(sound)[: 1 if fault.has_one_expert else None]
        assert all(resumed[uid] <= sound[uid] for uid in affected), (resumed, sound)
        for one in others:
            assert [row["peer_id"] for row in one.keeper.accusing.suspects()] == [str(host.node.me)]

    play(script)


@pytest.mark.trio
def test_an_oversized_gradient_is_dropped_and_confirmed_without_backups_or_a_second_trainer() -> (
    None
):
    async def script(host: Keeping, others: list[Keeping]) -> None:
        is_faulty = [uid in host.hosted for uid in UIDS]
        inject(host.node.peer.server, FAULTS["huge gradient"])
        assert [gradient is None for gradient in await step(others[:1])] == is_faulty
        await until(lambda: spread(others) and not host.hosted)
        assert not any(one.keeper.core.lost for one in others)

    play(script, keepers=0)


@pytest.mark.trio
def test_a_false_accuser_takes_no_expert_from_a_host_with_another_precision() -> None:
    async def script(host: Keeping, others: list[Keeping]) -> None:
        hosted = host.hosted
        witness, accuser = sorted(others, key=lambda one: len(hosted & one.keeper.kept.keys()))
        inject(host.node.peer.server, BFLOAT16)
        accuse_falsely(accuser.keeper)
        while not witness.keeper.accusing.core.accusers(host.node.me):
            await step(others)
        looks = witness.keeper.spot_checker.looks
        for _ in range(4):
            await step(others)
        assert witness.keeper.spot_checker.looks > looks
        assert not witness.keeper.spot_checker.standing.has_strikes(host.node.me)
        assert not witness.keeper.accusing.suspects()
        assert "unconfirmed" in witness.keeper.accusing.warnings()[0]
        assert host.hosted == hosted

    play(script)

"""Hosts whose experts answer otherwise than their states say."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import pytest
import torch
import trio
from torch import Tensor

from murmura.moe import spot_check as second_opinion
from murmura.moe.spot_check import is_far
from murmura.protocols.moe import dispatch
from murmura.protocols.moe.generation import next_generation
from murmura.swarm.calls import Refusal
from testkit import virtual_time
from testkit.moe.keepers import WIDTH, Keeping, keepers, spread, train, until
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


async def ask(found: Sequence[Keeping], host: Keeping) -> None:
    """Let whoever keeps an expert of this host ask for it, and the expert learn."""
    for one in found:
        for uid, offer in list(one.keeper.kept.items()):
            if offer.host == host.node.me and one is not host:
                await one.node.peer.network._forward(uid, torch.randn(3, WIDTH), (WIDTH,))
                if uid in host.hosted:
                    await train(host, uid, 1)
    await trio.sleep(0.05)


@pytest.mark.trio
@pytest.mark.parametrize("code", ["not-here", "busy"])
def test_an_expert_is_taken_back_from_who_claims_and_withholds_it(
    code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(second_opinion, "_WITHHELD_S", 0.5)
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


@pytest.mark.trio
@pytest.mark.parametrize("lies", [False, True])
def test_who_keeps_an_expert_takes_it_from_a_host_that_answers_wrongly(
    lies: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(second_opinion, "_PAUSE_S", 0.0)
    monkeypatch.setattr(second_opinion, "_SHARE", 1e9)

    async def main() -> None:
        async with keepers() as (_, found):
            await until(lambda: spread(found))
            with trio.fail_after(PATIENCE_S):
                host = max(found, key=lambda one: len(one.hosted))
                others = [one for one in found if one is not host]
                if lies:
                    forward = host.node.peer.server.forward

                    async def lying(*args: Any) -> Any:
                        y, output = await forward(*args)
                        return -y, output

                    host.node.peer.server.forward = lying  # type: ignore[method-assign]
                    while host.hosted:
                        await ask(found, host)
                    await until(lambda: spread(others))
                else:
                    while sum(one.keeper.spot_checker.looks for one in others) < 8:
                        await ask(found, host)
                    assert host.hosted
                    assert not any(one.keeper.spot_checker._strikes for one in others)

    virtual_time.run(main)

"""Who computes something else than the other replicas is found, and put out of the run."""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Sequence
from types import SimpleNamespace

import pytest
import torch
from torch import Tensor

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.grants import Grant
from murmura.protocols.pipeline.routing.trainer_events import AskStage
from murmura.protocols.pipeline.steps.tally import Attempt
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.run.model import MixtureSpec
from murmura.swarm.pipeline.checks.spot_check import Answered, SpotChecker
from murmura.swarm.pipeline.transfer.direct import EncodedTensor
from murmura.swarm.runtime.calls import CallTimeoutError, WireTensor
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.tensors.wire import to_wire
from testkit import virtual_time
from testkit.protocols.pipeline.swarm import peer_ids
from testkit.swarm.pipeline.small_swarm import open_swarm, small_run
from testkit.swarm.tiny import tiny_run

pytestmark = pytest.mark.trio

RUN = tiny_run()
TRUE = torch.randn(2, 16, 16, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
ME, A, B, C = peer_ids(4)


def find_false(
    answers: dict[PeerID, Tensor | None], *, asked: PeerID, looks: int = 2, run: RunSpec = RUN
) -> list[PeerID]:
    """Return who is found false, when replicas answer like this; None: not at all."""
    found: list[PeerID] = []
    view = SimpleNamespace(replicas=lambda stage: [SimpleNamespace(peer=p) for p in answers])

    async def ask_again(ask: AskStage, sent: Sequence[WireTensor]) -> EncodedTensor:
        assert not ask.count
        answer = answers[ask.peer]
        if answer is None:
            raise CallTimeoutError(ask.peer, "stage", 1.0)
        return (to_wire(answer),)

    async def main() -> None:
        async with ComputeThread("codec") as codec:
            spot_checker = SpotChecker(
                run,
                ME,
                codec,
                random.Random(1),
                leads=lambda: True,
                view=lambda: view,
                ask_again=ask_again,
                found_false=found.append,
            )
            answer = answers[asked]
            assert answer is not None
            for step in range(looks):
                grant = Grant(ME, step, 1, b"\1", b"")
                ask = AskStage(1, asked, "forward", step, 0, 0, True, Attempt(1, 1), grant, 1.0)
                await spot_checker.look(Answered(ask, (), (to_wire(answer),)))

    virtual_time.run(main)
    return found


@pytest.mark.parametrize(
    ("answers", "asked", "found"),
    [
        ({A: TRUE, B: TRUE * 1.01, C: TRUE}, A, []),  # another kind of machine
        ({A: -TRUE, B: TRUE, C: TRUE}, A, [A]),
        ({A: TRUE, B: -TRUE, ME: TRUE}, B, [B]),  # we trust ourselves
        ({A: TRUE, ME: -TRUE}, ME, [A]),  # even so
        ({A: TRUE, B: -TRUE}, A, []),  # nobody can tell
        ({A: TRUE}, A, []),  # nobody else can say anything
        ({A: TRUE, B: -TRUE, C: 3 * TRUE}, A, []),
        ({A: torch.zeros(3), B: TRUE, C: TRUE}, A, [A]),  # no such tensor
        ({A: TRUE, B: None}, A, []),
        ({A: TRUE * float("nan"), B: TRUE, C: TRUE}, A, [A]),
    ],
)
def test_the_odd_one_is_found(
    answers: dict[PeerID, Tensor | None], asked: PeerID, found: list[PeerID]
) -> None:
    assert find_false(answers, asked=asked) == found


def test_further_checks_before_an_eviction_are_not_a_second_offence() -> None:
    assert find_false({A: -TRUE, B: TRUE, C: TRUE}, asked=A, looks=6) == [A]


def test_a_dominant_first_token_does_not_hide_the_others() -> None:
    true = TRUE.clone()
    true[:, 0] *= 40
    zeroed = true.clone()
    zeroed[:, 1:] = 0
    assert (true - zeroed).norm() < 0.2 * true.norm()
    assert find_false({A: zeroed, B: true, C: true.bfloat16().double()}, asked=A) == [A]


def test_noise_in_tokens_near_zero_is_tolerated() -> None:
    one, other = TRUE.clone(), TRUE.clone()
    one[:, 8:] *= 1e-3
    other[:, 8:] *= -1e-3
    assert find_false({A: other, B: one, C: one}, asked=A) == []


@pytest.mark.parametrize(
    ("is_mixture", "tokens", "found"), [(True, 3, []), (True, 6, [A]), (False, 3, [A])]
)
def test_rounding_may_send_a_few_tokens_of_a_mixture_to_other_experts(
    is_mixture: bool, tokens: int, found: list[PeerID]
) -> None:
    model = HuggingFaceSpec(
        kind="huggingface",
        sha256="0" * 64,
        parameters=10_000,
        layers=3,
        width=16,
        vocabulary=256,
        context=16,
        mixture=MixtureSpec(experts=4, active=2, parameters=5000) if is_mixture else None,
    )
    true, rerouted = TRUE.float(), TRUE.float()
    rerouted[0, :tokens] *= 0.7
    run = dataclasses.replace(RUN, model=model)
    assert find_false({A: rerouted, B: true, C: true}, asked=A, run=run) == found


def test_once_is_an_accident() -> None:
    assert find_false({A: -TRUE, B: TRUE, C: TRUE}, asked=A, looks=1) == []


@pytest.mark.parametrize("direct", [False, True])
@pytest.mark.sampled
@pytest.mark.guard
def test_a_member_that_computes_wrongly_is_put_out_of_the_run(direct: bool) -> None:
    run = small_run(stages=2, steps=100_000, replicas=3)
    run = dataclasses.replace(run, table=dataclasses.replace(run.table, direct=direct))

    async def main() -> None:
        async with open_swarm(run) as swarm:
            nodes = [await swarm.node() for _ in range(6)]
            for node in nodes:
                node.peer.spot_checker.share = 1.0
            await swarm.until_step(2)
            leader = next(node for node in nodes if node.peer.ledger.lead is not None)
            liar = swarm.member_of(0, but=leader)
            hosted = liar.peer.host.stage
            true = hosted.forward
            hosted.forward = lambda x, key=None: -true(x, key=key)
            await swarm.until(lambda: liar.peer_id not in swarm.newest.view)
            assert leader.peer.found_false == 1
            step = swarm.step
            await swarm.until_step(step + 3)
            assert len(swarm.newest.members) == 5

    virtual_time.run(main)

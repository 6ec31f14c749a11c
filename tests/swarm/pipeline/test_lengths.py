"""Microbatches of examples vary in length, and a stage checks the length and the tokens."""

import dataclasses

import pytest
import torch

from murmura.protocols.pipeline.calls import DirectCall, WorkCall
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.schema import decode, encode
from testkit import virtual_time
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.pipeline.small_swarm import open_swarm, small_run
from tests.swarm.pipeline.strangers import Stranger, stranger_at


def with_table(run, **changes):
    return dataclasses.replace(run, table=dataclasses.replace(run.table, **changes))


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lengths")
    data, model = write_rows(folder / "faq.jsonl", faq(12)), write_family("smollm2", folder / "m")
    return with_table(
        new(data, model, stages=2), direct=True, activations=small_run().table.activations
    )


def tokens(run, length, token=5):
    return torch.full((pipeline_of(run).sequences, length), token, dtype=torch.int32)


def targets(run, length, token=5):
    tensor = tokens(run, length, token)
    tensor[:, 0].view(torch.float32).fill_(length)
    return tensor


def test_the_first_stage_refuses_bad_lengths_and_tokens(run):
    async def main():
        async with stranger_at(0, run) as stranger:
            call = stranger.work(kind="forward", count=False)
            over, vocabulary = run.example_tokens_max + 1, run.model.vocabulary
            for length, x, problem in [
                (over, tokens(run, over), "no sequences of length"),
                (-1, tokens(run, 4), "at least 0"),
                (5, tokens(run, 4), "input must be"),
                (4, tokens(run, 4, vocabulary), "vocabulary"),
                (4, tokens(run, 4, ~vocabulary), "vocabulary"),
            ]:
                code, reason = await stranger.refused("stage", call | {"length": length}, x)
                assert (code, problem in reason) == ("bad-request", True)
            await stranger.call("stage", call | {"length": 1}, tokens(run, 1))

    virtual_time.run(main)


def test_the_last_stage_refuses_bad_targets_and_blames_no_neighbour_for_a_length(run):
    def handed(stranger, work, **fields):
        call = decode(WorkCall, stranger.work(count=False, **work))
        return encode(DirectCall(work=call, patience_s=5.0, **fields))

    async def main():
        async with stranger_at(1, run) as last:
            first = Stranger(last.swarm, last.swarm.member_of(0), last.caller, last.peer_id)
            forward = handed(first, {"kind": "forward", "length": 4}, leaves=True)
            assert not (await first.call("stage", forward, tokens(run, 4))).tensors
            right, wrong = (
                handed(last, {"length": length}, input_at=first.target.peer_id, leaves=False)
                for length in (4, 5)
            )
            code, reason = await last.refused("stage", wrong, targets(run, 5))
            assert (code, "length" in reason) == ("input-gone", True)
            assert not last.target.guard.faults()
            for token in (-2, run.model.vocabulary):
                code, reason = await last.refused("stage", right, targets(run, 4, token))
                assert (code, "vocabulary" in reason) == ("bad-request", True)
            await last.call("stage", right, targets(run, 4))

    virtual_time.run(main)


def test_runs_of_other_data_kinds_refuse_any_length():
    async def main():
        async with stranger_at(1) as stranger:
            code, _ = await stranger.refused("stage", stranger.work(length=16), *stranger.inputs())
            assert code == "bad-request"
            await stranger.check_serves()

    virtual_time.run(main)


@pytest.mark.parametrize("direct", [False, True])
def test_runs_of_other_data_kinds_send_no_length(direct):
    seen = []

    async def main():
        async with open_swarm(with_table(small_run(replicas=1, steps=1), direct=direct)) as swarm:
            for _ in range(2):
                node = await swarm.node()
                node.at(lambda service, call: service == "stage" and seen.append(call), pytest.fail)
            await swarm.finished()

    virtual_time.run(main)
    calls = [call.get("work", call) for call in seen]
    assert any(call["op"] == "work" for call in calls)
    assert not any("length" in call for call in calls)

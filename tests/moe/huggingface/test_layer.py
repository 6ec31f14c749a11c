"""A trunk with experts on three nodes, compared with the library's whole model."""

import itertools
import math
from contextlib import suppress
from dataclasses import replace
from unittest import mock

import pytest
import torch
import trio
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from murmura.moe.calls.samples import Source
from murmura.moe.calls.server import build_expert
from murmura.moe.checks.recompute import judge
from murmura.moe.huggingface import expert_pass
from murmura.moe.huggingface.grouped_experts import apply_experts
from murmura.moe.huggingface.row_codings import CODINGS, Flat
from murmura.moe.huggingface.rows import Result, RowCodec, Rows
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.moe.checks.standing import Verdict
from murmura.protocols.moe.layer_calls import BackwardPass, LayerCall, Microbatch
from murmura.protocols.moe.settings import MoeSpec
from murmura.swarm.runtime.averaging.codecs import CODECS
from murmura.swarm.runtime.calls import Answer, Refusal
from murmura.swarm.runtime.hosting.errors import StepInterruptedError
from murmura.swarm.runtime.tensors.wire import to_wire
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.attacks.experts import BFLOAT16, FAULTS, inject
from testkit.moe.huggingface.team import error_of, plain_run, play
from testkit.moe.nodes import PATIENT, in_thread

pytestmark = pytest.mark.trio


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return plain_run(tmp_path_factory.mktemp("run"))


def with_coding(run, activations):
    return replace(run, table=replace(run.table, activations=activations))


def before_experts(monkeypatch, hook):
    """Call a hook with each expert's row count whenever a host computes a forward pass."""

    def apply(experts, x, counts):
        hook(counts)
        return apply_experts(experts, x, counts)

    monkeypatch.setattr(expert_pass, "apply_experts", apply)


@pytest.mark.parametrize("rows_max", [1000, 20])
def test_a_step_equals_that_of_the_whole_model(run, rows_max, monkeypatch):
    """Without rounding, which may change a router's choice."""
    monkeypatch.setitem(CODINGS, "int8", Flat(CODECS["float32"]))

    async def script(team):
        team.client.rows_max = rows_max
        return await in_thread(team.train_step)

    # Both hosts get a call for any few rows, and so count all sequences.
    loss, parameters = play(run, script, owners=(0, 0, 1, 1))
    task = open_task(run)
    whole = Learner(run, task, task.batches(0, salt=b""), seed=run.seed)
    before = whole.hosted.parameters()
    assert loss == pytest.approx(whole.train_batch().loss, rel=1e-5)
    assert set(parameters) == set(before)
    for name, after in whole.hosted.parameters().items():
        assert error_of(parameters[name] - before[name], after - before[name]) < 1e-3, name


@pytest.mark.parametrize("activations", ["int8", "bfloat16"])
def test_a_row_goes_once_to_a_host_with_two_of_its_experts(run, activations):
    async def script(team):
        bodies = []

        async def answer(incoming):
            bodies.append((incoming.tensors[2].spec.dtype, incoming.tensors[2].spec.shape))
            return await team.hosts[1].answer(incoming)

        await team.answer_with(1, answer)
        rows = team.rows(1, 2)
        y, _ = await in_thread(team.client.forward, 0, rows)
        assert bodies == [(activations, (rows.x.numel(),))]
        assert error_of(y, sum(team.expert(i).hosted.module(rows.x) for i in (1, 2)) / 2) < 0.03

    play(with_coding(run, activations), script)


@pytest.mark.parametrize("activations", ["int8", "int4"])
def test_a_kept_pass_gives_the_gradients_of_a_recomputed_one(run, monkeypatch, activations):
    async def script(team):
        bodies, passes = [], []

        async def answer(incoming):
            bodies.append(len(incoming.tensors))
            return await team.hosts[1].answer(incoming)

        await team.answer_with(1, answer)
        hosted, kept = team.expert(1).hosted, team.hosts[1].kept
        before_experts(monkeypatch, passes.append)
        rows = team.rows(1, 2)
        for meanwhile, tensors, pass_count in (
            (lambda: None, [4, 2], 1),
            (lambda: hosted.move(hosted.flat.clone()), [4, 2], 2),
            (kept.clear, [4, 2, 6], 2),
        ):
            del bodies[:], passes[:]
            tickets = {}
            _, versions = await in_thread(team.client.forward, 0, rows, tickets)
            meanwhile()
            call = team.client.backward, 0, replace(rows, grad_y=rows.x), versions, Microbatch(0, 0)
            found = await in_thread(*call, tickets)
            assert (bodies, len(passes), kept.byte_count) == (tensors, pass_count, 0)
            assert max(map(error_of, found, await in_thread(*call))) < 0.02
        assert not team.nodes[0].peer.network.absent

    play(with_coding(run, activations), script)


def test_a_run_of_an_earlier_release_sends_only_the_keys_that_it_knows(run):
    async def script(team):
        keys = set()

        async def answer(incoming):
            reply = await team.hosts[1].answer(incoming)
            keys.update(incoming.message, reply.message)
            return reply

        await team.answer_with(1, answer)
        await in_thread(team.train_step)
        assert keys == {"layer", "experts", "generations", "backward", "versions"}

    play(replace(run, table=replace(run.table, keep_activations=False)), script)


def test_a_microbatch_computes_while_another_waits(run):
    """The host answers only in pairs, in the forward and in the backward pass."""

    async def script(team):
        pairs = [trio.Event() for _ in range(2 * run.model.layers)]
        calls = itertools.count()

        async def answer(incoming):
            pair, is_second = divmod(next(calls), 2)
            if is_second:
                pairs[pair].set()
            await pairs[pair].wait()
            return await team.hosts[1].answer(incoming)

        await team.answer_with(1, answer)
        await in_thread(team.train_step)
        assert all(pair.is_set() for pair in pairs)

    play(run, script, owners=(1, 1, 1, 1))


def test_a_pass_blames_a_wrong_answer_and_waits_for_the_next_host(run):
    async def script(team):
        async def answer(incoming):
            await team.host(1, team.expert(3).uid, generation=2)
            return Answer({"versions": [0]}, [to_wire(torch.zeros(3))])

        await team.answer_with(2, answer)
        rows = team.rows(1, 3)
        y, _ = await in_thread(team.client.forward, 0, rows)
        assert error_of(y, sum(team.expert(i).hosted.module(rows.x) for i in (1, 3)) / 2) < 0.03
        assert set(team.nodes[0].guard.faults()) == {team.nodes[2].me}

    play(run, script)


def test_a_waiting_pass_names_the_host_that_refuses_it(run):
    async def script(team):
        shown = []

        async def answer(incoming):
            if not team.client.waiting_for:
                raise Refusal("busy", "out of memory")
            shown.append(team.client.waiting_for)
            return await team.hosts[2].answer(incoming)

        await team.answer_with(2, answer)
        await in_thread(team.client.forward, 0, team.rows(1, 3))
        assert f"{team.nodes[2].me.short} answered busy: 'out of memory'" in shown[0]
        assert not team.client.waiting_for

    play(run, script)


def test_a_leaving_or_diverged_trainer_does_not_wait_for_a_missing_expert(run):
    async def script(team):
        team.nodes[2].peer.server.remove(team.expert(3).uid)
        rows = team.rows(1, 3)
        y, _ = await in_thread(team.client.forward, 0, replace(rows, x=rows.x * math.inf))
        assert y.isnan().all()
        assert not team.nodes[1].guard.faults()
        team.client.is_leaving = True
        with pytest.raises(StepInterruptedError):
            await in_thread(team.client.forward, 0, rows)

    play(run, script)


def test_a_trainer_takes_smaller_microbatches_if_its_own_experts_run_out_of_memory(
    run, monkeypatch
):
    refused = []

    def allocate(counts):
        if max(counts) > run.model.context:
            refused.append(counts)
            raise torch.OutOfMemoryError

    async def script(team):
        before_experts(monkeypatch, allocate)
        return (await in_thread(team.train_step))[0]

    assert math.isfinite(play(run, script, owners=(0, 0, 0, 0)))
    assert refused


def test_a_huge_gradient_is_clipped_and_a_stale_or_faulty_one_trains_nothing(run):
    async def script(team):
        rows = team.rows(1, 2)
        rows = replace(rows, grad_y=1e9 * rows.x)
        team.expert(2).hosted.version = PATIENT.staleness_max + 1
        await in_thread(team.client.backward, 0, rows, {1: 0, 2: 0}, Microbatch(2.0, 0))
        assert float(team.expert(1).hosted.gradient().norm()) == pytest.approx(2.0, rel=1e-3)
        assert not team.expert(2).hosted.gradient().any()
        team.faulty.add(team.nodes[0].me)
        await in_thread(team.client.backward, 0, rows, {1: 0, 2: 0}, Microbatch(2.0, 0))
        assert float(team.expert(1).hosted.gradient().norm()) == pytest.approx(2.0, rel=1e-3)

    play(replace(run, optimizer=replace(run.optimizer, clip_norm=1.0)), script)


@pytest.mark.parametrize("failing", ["encode_rows", "result_untrusted"])
def test_a_trainer_without_memory_for_its_codec_blames_no_host(run, monkeypatch, failing):
    async def script(team):
        monkeypatch.setattr(RowCodec, failing, mock.Mock(side_effect=torch.OutOfMemoryError))
        with pytest.raises(torch.OutOfMemoryError):
            await in_thread(team.client.forward, 0, team.rows(1, 3))
        assert not team.nodes[0].guard.faults()

    play(run, script)


def test_a_host_without_memory_for_its_answer_counts_the_repeated_call_once(run):
    async def script(team):
        codec = team.hosts[2].codec
        failures = [torch.OutOfMemoryError, mock.DEFAULT]
        codec.encode_result = mock.Mock(wraps=codec.encode_result, side_effect=failures)
        rows = team.rows(0, 3)
        call = 0, replace(rows, grad_y=rows.x), {0: 0, 3: 0}, Microbatch(2.0, 0)
        await in_thread(team.client.backward, *call)
        assert (codec.encode_result.call_count, team.expert(3).sequences) == (2, 2.0)

    play(run, script)


@pytest.mark.parametrize("activations", ["int8", "int4"])
@seed(1)
@settings(max_examples=100, deadline=None)
@given(st.data())
def test_any_body_is_decoded_or_blamed_on_its_sender(activations, data):
    codec = RowCodec(MoeSpec(activations=activations), width=2)
    call = LayerCall(0, (0, 1), (1, 1), BackwardPass(Microbatch(1.0, 0), (0, 0)))
    sent = Rows(torch.tensor([[0, 1]]), *torch.ones(3, 1, 2))
    wires = codec.encode_rows(sent) + codec.encode_result(Result(sent.x, sent.weights))
    place = data.draw(st.integers(0, len(wires) - 1))
    size = wires[place].data.nbytes
    damaged = replace(
        wires[place], data=memoryview(data.draw(st.binary(min_size=size, max_size=size)))
    )
    wires[place] = damaged
    order = data.draw(
        st.sampled_from([range(6), range(6, len(wires))])
        | st.lists(st.integers(0, len(wires) - 1), max_size=6)
    )
    body = [wires[index] for index in order]
    with suppress(RemoteProtocolError):
        found = codec.rows_untrusted(body, call)
        assert set(found.choices.flatten().tolist()) <= {-1, 0, 1}
        assert torch.cat([found.weights, found.x, found.grad_y]).isfinite().all()
    with suppress(RemoteProtocolError):
        assert codec.result_untrusted(body, sent).values.isfinite().all()


async def sampled_passes(team, rows, grad_y):
    """Return the gradients of a call to the last node, and its sample of each direction."""
    _, versions = await in_thread(team.client.forward, 0, rows)
    gradients = await in_thread(
        team.client.backward, 0, replace(rows, grad_y=grad_y), versions, Microbatch(0.0, 0)
    )
    drawn = team.samples.take(Source(team.expert(3).uid, team.nodes[2].me, 1))
    return gradients, [each.last for each in drawn]


def verdicts(team, samples, *states):
    uid, row = team.expert(3).uid, team.expert(3).row
    module = team.architecture.build_expert(uid)
    copy = build_expert(uid, module, team.run.optimizer, row=row, generation=1)
    return judge(copy.hosted, states or [team.expert(3).hosted.snapshot()], samples)


@pytest.mark.parametrize("activations", ["int8", "int4"])
def test_each_fault_fails_its_check_and_only_an_oversized_gradient_is_dropped(run, activations):
    async def script(team):
        torch.manual_seed(0)
        rows = team.rows(0, 3)
        for name, fault in FAULTS.items():
            repair = inject(team.nodes[2].peer.server, fault)
            (grad_x, _), samples = await sampled_passes(team, rows, rows.x.flip(0))
            repair()
            forward = Verdict.WRONG if name == "skipped expert" else Verdict.RIGHT
            assert verdicts(team, samples) == [forward, Verdict.WRONG], name
            assert bool(team.samples.oversized) == (name == "huge gradient")
            assert grad_x.abs().max() < 100
        _, (_, sample) = await sampled_passes(team, rows, rows.x.flip(0))
        negated = replace(sample, grad_weights=-sample.grad_weights)
        assert verdicts(team, [sample, negated]) == [Verdict.RIGHT, Verdict.WRONG]

    play(with_coding(run, activations), script)


@pytest.mark.parametrize("activations", ["int8", "int4"])
def test_rounding_and_a_stale_backup_fail_no_check(run, activations):
    """The only row that can be sampled shares its int8 block with a far larger one."""

    async def script(team):
        inject(team.nodes[2].peer.server, BFLOAT16)
        rows = team.rows(2, 3)
        rows.choices[0, 0] = 0
        rows.x[0] /= 30
        _, samples = await sampled_passes(team, rows, rows.x.flip(1))
        assert verdicts(team, samples) == [Verdict.RIGHT] * 2
        hosted = team.expert(3).hosted
        stale = hosted.snapshot()
        hosted.move(hosted.flat.clone())
        _, samples = await sampled_passes(team, team.rows(0, 3), rows.x)
        hosted.move(hosted.flat.clone())
        assert verdicts(team, samples, stale) == [Verdict.UNCLEAR] * 2
        assert verdicts(team, samples, stale, hosted.snapshot()) == [Verdict.UNCLEAR] * 2
        assert not team.samples.oversized

    play(with_coding(run, activations), script, owners=(0, 1, 2, 2))

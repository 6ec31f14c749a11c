"""Departures and slow links among real peers in virtual time."""

from dataclasses import replace
from unittest import mock

import pytest
import trio

from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.recipe import Cost
from murmura.swarm.collective.defences.examination import Examination
from testkit.attacks.defended import EARLIER, assert_one_model
from testkit.attacks.malicious import Attack, Conspiracy, scaled
from testkit.attacks.small_run import small_run
from testkit.virtual.swarm import Machine, simulate
from tests.swarm.collective.methods import FIRST_ORDER, LEARNED

pytestmark = pytest.mark.trio
RESUMING = replace(
    EARLIER,
    table=replace(EARLIER.table, resume_exchanges=True, peers_to_start=4),
    model=replace(EARLIER.model, width=128),
)


def leave_exchanges(node, leave):
    """From now on the node sends all its values, and calls `leave` instead of returning its sums."""
    begin = node.averager._begin

    async def reduce(chunk):
        await trio.sleep(0.5)
        leave()
        await trio.sleep_forever()

    def begin_and_leave(effect):
        begin(effect)
        node.averager._held[effect.round_id].exchange._reduce = reduce

    node.averager._begin = begin_and_leave


def departed(node):
    return node.averager._last["outer/0"].departed


@pytest.mark.sampled
@pytest.mark.parametrize("method", FIRST_ORDER)
def test_a_killed_member_replays_the_round_that_was_resumed_without_it(method):
    async def script(swarm):
        first, *_, killed = await swarm.add(dict.fromkeys(range(4), Machine()))
        await swarm.until(lambda: first.peer.core.state.step == 22)
        leave_exchanges(killed, lambda: swarm.kill(killed))
        await swarm.until(lambda: departed(first) == (killed.me,))

        def restore(replica):
            replica.load(killed.replica.whole()[1], killed.replica.histories)
            replica.step = killed.replica.version

        (returned,) = await swarm.add({3: Machine(restore=restore)})
        await swarm.finish(swarm.nodes)
        assert returned.peer.sync.replay.rounds_replayed
        assert not first.peer.defence.rejected
        assert_one_model(swarm.nodes, LEARNED)

    simulate(replace(RESUMING, table=replace(RESUMING.table, method=method)), script)


def test_an_update_that_is_partly_in_the_mean_is_not_submitted_again():
    async def script(swarm):
        first, *_, leaver = await swarm.add(dict.fromkeys(range(4), Machine(cost=Cost(1.0))))
        await swarm.until(lambda: first.peer.core.state.rounds == 1)
        leave_exchanges(leaver, lambda: leaver.peer._rounds[0].averaging.cancel())
        adopt = leaver.replica.adopt = mock.Mock(wraps=leaver.replica.adopt)
        await swarm.until(lambda: adopt.called)
        assert departed(first) == (leaver.me,)
        assert adopt.call_args.kwargs["counted"] is not None

    simulate(RESUMING, script)


@pytest.mark.sampled
@pytest.mark.parametrize("honest", [2, 3])
def test_an_attacker_that_leaves_every_exchange_spoils_one_round_and_frames_nobody(honest):
    conspiracy = Conspiracy(Attack(update=scaled(-1000)))

    async def script(swarm):
        roles = [conspiracy.watch] * honest + [conspiracy.corrupt]
        *nodes, attacker = await swarm.add({i: Machine(prepare=r) for i, r in enumerate(roles)})
        await swarm.until(lambda: nodes[0].peer.core.state.rounds == 4)
        leave_exchanges(attacker, lambda: attacker.peer._rounds[0].averaging.cancel())
        await swarm.until(lambda: all(node.peer.defence.rejected for node in nodes))
        records = [record for node in nodes for record in node.peer.defence.trust.records.values()]
        assert not any(record.faults for record in records)
        await swarm.finish(nodes)
        assert all(node.peer.defence.rejected == 1 for node in nodes)
        assert_one_model(nodes, LEARNED)

    simulate(replace(RESUMING, table=replace(RESUMING.table, peers_to_start=honest + 1)), script)


@pytest.mark.slow
def test_a_founding_member_whose_link_costs_more_than_it_gives_goes_on_standby(tmp_path):
    async def script(swarm):
        machine = Machine(cost=Cost(0.2), upload_bytes_s=100_000)
        nodes = await swarm.add(dict.fromkeys(range(5), machine))
        first, *_, slow = sorted(nodes, key=lambda node: member_name(node.me))
        slow.rates._upload._bytes_per_s = 3000
        await swarm.until(lambda: first.peer.core.state.rounds >= 5)
        plan = first.replica.histories[0].plan
        assert [item.name for item in plan.standby] == [member_name(slow.me)]
        assert len(plan.shares) == 4

    simulate(small_run(tmp_path, steps=2000, members=5), script)


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["muon-pretraining", ""])
def test_a_slow_link_does_not_split_a_group_with_default_timeouts(tmp_path, recipe):
    """In the first round the slow member has a shard, whose sum reaches one member after another."""

    async def script(swarm):
        usual, slow = Machine(upload_bytes_s=100_000), Machine(upload_bytes_s=20_000)
        nodes = await swarm.add(dict.fromkeys(range(7), usual) | {7: slow})
        await swarm.until(lambda: all(node.peer.core.state.rounds >= 2 for node in nodes))
        assert not any(node.peer.core.state.missed for node in nodes)
        assert all(len(node.peer.last_group) == len(node.accepted) == 8 for node in nodes)
        assert len({node.replica.outer.parameters.numpy().tobytes() for node in nodes}) == 1

    table = {} if recipe else {"local_steps": 2}
    run = small_run(tmp_path, steps=2000, members=8, recipe=recipe, **table)
    simulate(replace(run, model=replace(run.model, width=128)), script)


def test_testing_a_mean_on_a_whole_batch_does_not_look_like_a_slow_link(tmp_path):
    """It would put a new member on standby, which has only two rounds to measure its link."""
    cost = Cost(sample_s=2.0)

    async def script(swarm):
        node, _ = await swarm.add(dict.fromkeys(range(2), Machine(cost=cost)))
        await swarm.until(lambda: node.peer.core.state.rounds >= 3)
        return node.peer.core.planning.assignment.work.submit(joining=False)

    with mock.patch.object(Examination, "passes_probe", return_value=False):
        report = simulate(small_run(tmp_path, peers_to_start=2), script)
    assert 0 < report.best_link_s < report.link_s - cost.step_s(8) / 3

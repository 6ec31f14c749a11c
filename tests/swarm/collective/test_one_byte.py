"""Just One Byte: its arithmetic, its memory, and real peers in virtual time. See also the contract test."""

import hashlib
import math
from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import murmura
from murmura.protocols.collective.one_byte import coefficients, seed_of
from murmura.protocols.collective.plan import member_name
from murmura.protocols.ids import PeerID
from murmura.protocols.models.state_calls import STATE_SERVICE
from murmura.protocols.schema import SchemaError
from murmura.swarm.collective.assembly import choose_parts
from murmura.swarm.collective.replica.history import History
from murmura.swarm.runtime.averaging.exchange import _hash
from murmura.swarm.runtime.hosting.schedule import exact_cos
from murmura.swarm.runtime.tensors.wire import bytes_of, to_wire
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.perturbation import Perturbation
from murmura.swarm.training.learner.task import open_task
from murmura.swarm.whole_model.measure import measure
from testkit.attacks.defended import EARLIER, assert_one_model, attacked
from testkit.attacks.malicious import ATTACKS, Attack, _wrap, noise
from testkit.virtual.swarm import Machine, simulate
from tests.swarm.collective.methods import ONE_BYTE, SLOWLY_LEARNED

pytestmark = pytest.mark.trio
ME, SEED = PeerID(b"this peer"), bytes(range(16))


def born(run=ONE_BYTE):
    task = open_task(run)
    learner = Learner(run, task, task.batches(0, salt=b""), seed=run.seed)
    return choose_parts(learner, run, ME).replica


def with_table(**keys):
    return replace(ONE_BYTE, table=replace(ONE_BYTE.table, **keys))


def philox(counter, key):
    """Philox-4x64-10 (Salmon et al. 2011) in Python's integers."""
    mask = (1 << 64) - 1
    a, b, c, d = (counter >> shift & mask for shift in (0, 64, 128, 192))
    low, high = key & mask, key >> 64
    for _ in range(10):
        first, second = 0xD2E7470EE14C6C93 * a, 0xCA5A826395121157 * c
        a, b, c, d = second >> 64 ^ b ^ low, second & mask, first >> 64 ^ d ^ high, first & mask
        low, high = low + 0x9E3779B97F4A7C15 & mask, high + 0xBB67AE8584CAA73B & mask
    return b"".join(word.to_bytes(8, "little") for word in (a, b, c, d))


@pytest.mark.parametrize("direction", [0, 7, 21])
def test_directions_are_bits_of_philox(direction):
    stream, bit = divmod(direction, 8)
    key = int.from_bytes(SEED, "little")
    raw = b"".join(philox((stream << 64) + counter, key) for counter in range(1, 5))
    signs = [-1.0 if byte >> bit & 1 else 1.0 for byte in raw]
    assert Perturbation.along(SEED, direction, 1.0)[37:101].tolist() == signs[37:101]


def test_an_outer_step_has_the_same_bits_on_every_machine():
    replica = born()
    replica.outer.parameters.copy_(torch.arange(len(replica.outer.parameters)) / 1024)
    levels = torch.tensor([127.0, -3, 0, 55, -90, 1, 2, -127, 0, 0])
    history = History(35, (SEED,), (b"first", b"second"))
    replica.apply(0, levels, history, overlapped=False, last=False)
    assert hashlib.sha256(bytes_of(replica.outer.parameters)).hexdigest()[:16] == "ed0afb826bdf7df6"


@given(st.floats(0.0, math.pi))
def test_the_schedule_has_a_true_cosine(angle):
    assert exact_cos(angle) == pytest.approx(math.cos(angle), abs=1e-14)


def test_a_proposal_is_the_gradient_along_this_peers_directions():
    replica, model = born(), born(EARLIER).learner
    seed, span = seed_of(History().hashes[0], member_name(ME)), slice(0, len(model.flat))
    slopes = []
    for step in range(5):
        replica.train(step)
        model.hosted.reset_gradient()
        _, gradient = model._differentiate(replica.learner.batches(step))
        slopes.append(gradient @ Perturbation.along(seed, step, 1.0)[span])
    expected = 127 * torch.stack(slopes) / torch.stack(slopes).abs().max()
    torch.testing.assert_close(replica.propose(0), expected, atol=3, rtol=0)


def test_steps_leave_the_parameters_exact_and_allocate_no_gradient_or_optimizer_state():
    replica = born()
    for step in range(7):
        replica.train(step)
    assert torch.equal(replica.learner.flat, replica.outer.parameters)
    assert replica.learner.hosted._gradient is None
    assert {name.partition("/")[0] for name in replica.learner.state()[1]} == {"parameters", "step"}
    assert list(replica.outer.vectors()) == ["parameters"]


def test_slopes_survive_a_missed_round_but_not_a_change_of_state():
    replica = born()
    replica.train(0)
    assert replica.propose(0).abs().tolist() == [127, 0, 0, 0, 0]
    replica.train(1)
    assert replica.propose(0).count_nonzero() == 2
    replica.adopt(0, replica.state(0)[1], History(5, (SEED,)))
    assert not replica.propose(0).any()


@given(st.lists(st.integers(-127, 127), min_size=4, max_size=4))
def test_no_payload_moves_the_model_farther_than_an_honest_one(forged):
    honest, attacker = (math.hypot(*row) for row in coefficients([[127, -2, 9, 40], forged], 0.5))
    assert attacker <= honest * (1 + 1e-12)
    assert math.hypot(honest, attacker) == pytest.approx(0.5)


@pytest.mark.slow
@pytest.mark.guard
@pytest.mark.parametrize("attack", [ATTACKS["scaled"], Attack(update=noise(1e20))])
def test_an_honest_majority_learns_despite_an_attacker(attack):
    run = replace(ONE_BYTE, training=replace(ONE_BYTE.training, steps=200))
    nodes, _, _ = attacked(run, attack, honest=3)
    assert_one_model(nodes, SLOWLY_LEARNED)


def run_with_a_forger(forge):
    """Return two honest nodes, and a third that has `forge` change each exchange."""

    def corrupt(node):
        def begin(honest, effect):
            honest(effect)
            forge(node.averager._held[effect.round_id].exchange)

        _wrap(node.averager, "_begin", begin)

    async def script(swarm):
        nodes = await swarm.add({0: Machine(), 1: Machine(), 2: Machine(prepare=corrupt)})
        await swarm.finish(nodes[:2])
        return nodes

    run = with_table(peers_to_start=3)
    first, second, forger = simulate(replace(run, training=replace(run.training, steps=20)), script)
    assert first.peer.core.state.rounds
    assert torch.equal(first.replica.outer.parameters, second.replica.outer.parameters)
    return first, second, forger


def answering(levels):
    def forge(exchange):
        forged = (to_wire(torch.tensor(levels, dtype=torch.int8)),)
        exchange._own_chunk = lambda chunk, received: forged
        exchange._hashes[exchange._mine][0] = _hash(forged)

    return forge


def asking_with_values(exchange):
    values = (to_wire(torch.ones(5, dtype=torch.int8)),)
    _wrap(exchange, "_ask", lambda honest, peer, call, _, into: honest(peer, call, values, into))


@pytest.mark.parametrize(
    "forge", [answering([-128] * 5), answering([1] * 4), answering([1] * 6), asking_with_values]
)
def test_a_malformed_payload_is_blamed_on_its_sender(forge):
    first, second, forger = run_with_a_forger(forge)
    assert {*first.guard.faults(), *second.guard.faults()} == {forger.me}


def test_a_member_that_sends_different_bytes_to_each_peer_cannot_split_the_run():
    def forge(exchange):
        async def answer(honest, peer, call, tensors):
            await honest(peer, call, tensors)
            level = 1 + exchange._cut.members.index(peer)
            return None, (to_wire(torch.tensor([level, 9, 9, 9, 9], dtype=torch.int8)),)

        _wrap(exchange, "answer", answer)

    run_with_a_forger(forge)


@pytest.mark.slow
def test_joining_peers_replay_the_whole_run_and_download_no_parameters():
    async def script(swarm):
        (founder,) = await swarm.add({0: Machine()})
        await swarm.until(lambda: founder.peer.core.state.rounds >= 12)
        (second,) = await swarm.add({1: Machine()})
        await swarm.until(lambda: second.peer.core.state.rounds >= 2)
        swarm.kill(founder)  # so the third depends on rounds that the second only replayed
        (third,) = await swarm.add({2: Machine()})
        await swarm.finish(swarm.nodes)
        for node in (second, third):
            assert node.peer.sync.replay.rounds_replayed >= 12
            assert STATE_SERVICE not in node.peer._caller.statistics().services
        assert third.peer.payload_bytes == 2 * 5 * third.peer.core.state.rounds > 0
        assert_one_model(swarm.nodes, SLOWLY_LEARNED)

    simulate(replace(ONE_BYTE, training=replace(ONE_BYTE.training, steps=200)), script)


@pytest.mark.parametrize(
    "keys",
    [
        {"recipe": "fine-tuning", "local_steps": 30, "early_share": 0.25},
        {"fragments": 2},
        {"overlap_steps": 1},
        {"local_steps": 2000},
    ],
)
def test_settings_that_cannot_work_are_refused(keys):
    with pytest.raises(SchemaError, match=f"{next(iter(keys))}: .*one_byte"):
        with_table(**keys)


def test_a_script_is_told_why_it_cannot_use_the_method():
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(ValueError, match="replaces the backward pass"):
        murmura.attach(optimizer, model=model, strategy=murmura.DiLoCo(method="one_byte"))


def test_bench_measures_forward_passes():
    (measured,) = measure(ONE_BYTE, "", 0.05, device="cpu")
    assert measured.unit == "samples/s"

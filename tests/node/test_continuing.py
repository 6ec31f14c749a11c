"""Amendments without a rewind keep each member's state: whole nodes on the in-memory network."""

import pytest
import torch
import trio

from murmura.protocols.owner.amendments.standing import Standing
from murmura.swarm.collective.mode import CollectiveMode
from murmura.swarm.runtime.state.checkpoint import FOLDER, scan
from murmura.swarm.runtime.state.checkpoint_tensors import load_checkpoint
from testkit.protocols.chains import OWNER
from tests.node import adaptive_runs
from tests.node.adaptive_runs import steps as steps
from tests.node.amended_runs import KINDS, STEPS, Run

pytestmark = [pytest.mark.trio, pytest.mark.slow]

EVERY_KIND = [pytest.param("recipe", marks=pytest.mark.guard), *KINDS]


def assert_same(one, other):
    assert one[0] == other[0]
    torch.testing.assert_close(one[1], other[1], rtol=0, atol=0)


@pytest.fixture
def run(tmp_path, monkeypatch):
    return Run(tmp_path, monkeypatch)


@pytest.mark.parametrize("kind", EVERY_KIND)
def test_a_finished_run_is_extended_with_its_optimizer_state(run, kind):
    run.create(kind)
    run.train("one")
    before = run.left["one"]
    run.amend(length=STEPS + 6, lr=0.005)
    (status,) = run.train("one")
    assert_same(run.opened["one"], before)
    assert (status["step"], status["steps_trained"]) == (STEPS + 6, 6)


@pytest.mark.parametrize("kind", EVERY_KIND)
def test_a_member_that_was_offline_and_is_further_than_the_owner_prevails(run, kind):
    run.create(kind)
    run.train("one", to=6)
    run.train("two")
    before = run.left["two"]
    run.amend(lr=0.005)
    chain = run.amend("two", length=STEPS + 12)  # so it skips a phase
    assert chain.run.first_step < STEPS // 2
    statuses = run.train("two", "one")
    assert_same(run.opened["two"], before)
    # With a recipe, local batches may be smaller than the run's, so their number says nothing.
    assert all(status["samples_trained"] <= 12 * run.spec.training.batch for status in statuses)


@pytest.mark.parametrize("kind", ["recipe", "plain"])
@pytest.mark.parametrize("to", [2, 12])
def test_steps_after_the_amendment_was_signed_are_kept(run, kind, to, steps):
    steps.pause_s = lambda step: 0.1
    run.create(kind)
    run.train("two", to=to)
    before = run.left["two"]
    run.train("one", to=1)
    run.amend("two", length=1000)
    run.train("two", to=before[0] + 8)
    assert run.opened["two"][0] == before[0]
    assert run.opened["two"][1].keys() == before[1].keys()
    for name in (name for name in before[1] if name.startswith("own/")):
        assert torch.equal(run.opened["two"][1][name], before[1][name])


@pytest.mark.parametrize("kind", ["recipe", "plain"])
def test_a_state_beyond_the_end_of_a_shortened_run_is_its_result(run, kind):
    run.create(kind)
    run.train("one", to=2)
    run.train("two")
    final = {name: t for name, t in run.left["two"][1].items() if name.startswith("parameters/")}
    run.amend("two", length=14)
    assert [status["step"] for status in run.train("two", "one")] == [14, 14]
    assert all(torch.equal(run.left["one"][1][name], tensor) for name, tensor in final.items())
    run.amend("two", length=STEPS + 6)
    assert [status["step"] for status in run.train("two", "one")] == [STEPS + 6] * 2


def test_a_rewind_among_skipped_phases_discards_the_state(run, caplog):
    run.create("plain")
    run.train("two")
    run.train("one")
    run.amend(rewind=0)
    run.train("one", to=6)
    chain = run.amend("two", length=STEPS + 6)
    run.train("two", "one")
    assert 0 < run.opened["two"][0] == chain.run.first_step < STEPS
    assert "member suspended" not in caplog.text


@pytest.mark.parametrize("seats", [2, 3])
def test_a_group_trains_each_sample_of_an_extension_once(run, steps, seats):
    """With two seats, one node is in reserve."""
    steps.pause_s, steps.sample_s = lambda step: 0.1, 10.0
    run.create("recipe", peers=3, tail=f"group_max = {seats}\n")
    run.train("one", "two", "three")
    run.amend("two", "three", length=2 * STEPS)
    before = set(steps.all())
    steps.positions.clear()
    assert [status["step"] for status in run.train("one", "two", "three")] == [2 * STEPS] * 3
    assert len(steps.positions) > 1
    assert len(steps.all()) == len(set(steps.all()) - before) >= STEPS * adaptive_runs.BATCH


@pytest.mark.parametrize("mode", ["pipeline", "gossip", "moe"])
def test_other_modes_keep_their_optimizer_state(run, mode):
    """One step shrinks Adam's second moment by a factor of beta2 at most, unless it was reset."""

    def second_moments():
        found, _ = scan(run.store("one").folder / FOLDER, run.spec.run_id)
        newest = {checkpoint.manifest.part: checkpoint for checkpoint in reversed(found)}
        return {
            (part, name): tensor.clone()
            for part, checkpoint in newest.items()
            for name, tensor in load_checkpoint(checkpoint, None).items()
            if "exp_avg_sq" in name
        }

    run.create(mode)
    run.train("one")
    before, me = second_moments(), OWNER.peer_id
    host = Standing(peer=me, step=STEPS, role="stage 0", keeps_state=True, members=(me,))
    run.amend(length=STEPS + 1, standings=(host,))
    assert run.train("one")[0]["step"] == STEPS + 1
    after = second_moments()
    assert any(not torch.equal(after[key], moment) for key, moment in before.items())
    assert all((after[key] >= 0.9 * moment).all() for key, moment in before.items())


def test_a_stale_member_waits_for_a_further_one_that_is_still_loading(run, monkeypatch):
    run.create("plain")
    run.train("one", to=6)
    run.train("two")
    open_model, opened = CollectiveMode._open_model, []

    async def further_is_slow(mode, *arguments):
        replica = await open_model(mode, *arguments)
        opened.append(mode)
        while replica.step == STEPS and not any(other._peer for other in opened):  # noqa: ASYNC110
            await trio.sleep(0.1)
        await trio.sleep(3.0 * (replica.step == STEPS))
        return replica

    monkeypatch.setattr(CollectiveMode, "_open_model", further_is_slow)
    assert [status["samples_trained"] for status in run.train("two", "one")] == [0, 0]

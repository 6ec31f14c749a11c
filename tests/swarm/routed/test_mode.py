"""Experts are neither deleted, revived nor left stale by accident. Members run in virtual time."""

from dataclasses import replace
from unittest import mock

import pytest
import trio

from murmura.node.stored.members import known_members
from murmura.protocols.learning.answers import Answers, Score
from murmura.protocols.learning.evidence import LossChange
from murmura.protocols.owner.amendments.amendment import Access
from murmura.swarm.inputs.data.corpus.split import keys_digest
from murmura.swarm.routed import training
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import Evaluation
from murmura.swarm.training.objectives import next_token
from murmura.swarm.whole_model.local_training import LocalTraining
from testkit.node.losses import EXPLODED, inject_loss
from tests.swarm.bare_modes.routed_member import SETTLE_S, STEP_S, Member
from tests.swarm.bare_modes.routed_run import STEPS, setting_of
from tests.swarm.bare_modes.volunteer import in_world


@pytest.fixture(scope="module")
def play(tmp_path_factory):
    setting = setting_of(0, tmp_path_factory.mktemp("model"))

    def play(script, **training):
        run = replace(setting.run, training=replace(setting.run.training, **training))
        return in_world(replace(setting, run=run), lambda w: script(Member(w, 0), Member(w, 1)))

    return play


async def restart(*members):
    for member in members:
        if member.is_online:
            await member.stop()
        await member.start()
    await trio.sleep(SETTLE_S)


@pytest.mark.slow
@pytest.mark.guard
def test_an_expert_that_finishes_on_a_full_disk_is_published_once_there_is_room(play):
    async def script(ann, _):
        await ann.start()
        await trio.sleep(STEP_S)
        ann.world.disks.full.add(ann.folder)
        await trio.sleep(SETTLE_S)
        assert "No space" in ann.mode.unsaved()["your expert"]
        assert "No space" in ann.mode.progress().problems[0]
        ann.world.disks.full.clear()
        await trio.sleep(SETTLE_S)
        assert (list(ann.experts()), ann.steps_trained) == ([ann.me], STEPS)
        assert not ann.mode.progress().problems
        await ann.kill()
        await restart(ann)
        assert ann.steps_trained == STEPS

    play(script)


def test_a_finished_member_frees_its_data_and_model(play):
    async def script(ann, _):
        await restart(ann)
        assert ann.mode.progress().finished
        assert ann.mode._local.task is None
        assert ann.mode._local.learner is None

    play(script)


@pytest.mark.slow
@pytest.mark.guard
def test_a_withdrawal_survives_a_full_disk_and_a_restored_backup(play):
    async def script(ann, bob):
        ann.back_up()
        await restart(ann, bob)
        bob.world.disks.full.add(bob.folder)
        await ann.mode.set_published(published=False)
        assert ann.me not in bob.experts()
        bob.world.disks.full.clear()
        await ann.stop()
        await bob.stop()
        ann.restore()
        await restart(ann)
        await restart(bob)
        assert list(ann.experts()) == list(bob.experts()) == [bob.me]
        assert "--publish" in ann.mode.progress().warnings[0]
        await ann.mode.set_published(published=True)
        assert ann.me in bob.experts()

    play(script)


@pytest.mark.slow
def test_corrected_capitals_are_trained_again_but_an_upgrade_is_not(play):
    async def script(ann, _):
        with mock.patch.object(training, "_base_of", lambda corpus: keys_digest(corpus.training)):
            await restart(ann)
        released = ann.experts()[ann.me]
        await restart(ann)
        assert (ann.experts()[ann.me], ann.steps_trained) == (released, STEPS)
        ann.correct_data()
        await restart(ann)
        assert ann.experts()[ann.me].sha256 != released.sha256

    play(script)


@pytest.mark.slow
def test_deleted_files_and_the_experts_of_readmitted_authors_return(play):
    async def script(ann, bob):
        await restart(ann, bob)
        ann.store.path(card := ann.experts()[bob.me]).unlink()
        await trio.sleep(SETTLE_S)
        await bob.stop()
        assert bob.me in known_members(ann.folder, "routed")
        ann.access = Access(allowlist=(ann.me,))
        await restart(ann)
        assert bob.me not in ann.experts()
        await ann.stop()
        ann.access = Access()
        await restart(ann)
        assert ann.experts()[bob.me] == card

    play(script)


def test_a_diverged_expert_is_not_published_even_after_a_restart(play, monkeypatch):
    async def script(ann, _):
        inject_loss(monkeypatch, EXPLODED, steps=range(1, STEPS))
        for _ in range(2):
            await restart(ann)
            progress = ann.mode.progress()
            assert (progress.diverged, progress.finished, ann.experts()) == (True, False, {})
        ann.correct_data()
        await restart(ann)
        assert ann.me in ann.experts()

    play(script)


@pytest.mark.slow
def test_an_amendment_recovers_an_expert_with_excessive_parameters(play, monkeypatch):
    """Its loss is normal, and its best model is unusable too."""
    train_batch = Learner.train_batch

    def overshoot(learner):
        batch = train_batch(learner)
        learner.flat.data[0] = -100.0
        return batch

    def evaluate(learner, *, writes=False):
        return Evaluation(2.0 - learner.trained / STEPS, None)

    async def script(ann, _):
        with mock.patch.object(Learner, "train_batch", overshoot):
            await restart(ann)
        assert "routed.value_max" in ann.mode.progress().problems[0]
        monkeypatch.setattr(training, "may_recover", lambda run, store: True)
        await restart(ann)
        assert (list(ann.experts()), ann.steps_trained) == ([ann.me], 2 * STEPS)

    monkeypatch.setattr(Learner, "evaluate", evaluate)
    play(script, evaluate_every=1)


@pytest.mark.parametrize("noise", [0.5, 1.5])
def test_a_step_that_is_better_beyond_the_noise_is_published_and_scored_once(
    play, monkeypatch, noise
):
    scored = []

    def score(local, parameters, training_s, step):
        scored.append(parameters.numpy().tobytes())
        return Answers(step, Score(asked=2, right=1, rows=2))

    def evaluate(learner, *, writes=False):
        return Evaluation(1.0 if 0 < learner.trained < STEPS else 2.0, None)

    async def script(ann, _):
        for _ in range(2):
            await restart(ann)
            card = ann.experts()[ann.me]
            assert 0 < ann.mode.progress().answers.step == card.steps
            assert (card.steps < STEPS) == (noise < 1)
        (parameters,) = scored
        assert ann.store.path(card).read_bytes().endswith(parameters)

    monkeypatch.setattr(LocalTraining, "score_answers", score)
    monkeypatch.setattr(next_token, "loss_change", lambda *_: LossChange(1.0, 2.0, noise))
    monkeypatch.setattr(Learner, "evaluate", evaluate)
    play(script, teach="skill", evaluate_every=2)

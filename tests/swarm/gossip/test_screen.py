"""Three members train a tiny language model, and average each model as it arrives."""

import random
from dataclasses import replace

import pytest
import torch

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.run_file import create_run_file
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.gossip.trust import GAIN_EVERY
from murmura.protocols.moe.settings import MoeSpec
from murmura.swarm.gossip.arithmetic import average_, moments
from murmura.swarm.gossip.models import Models, Received
from murmura.swarm.gossip.screen import Screen
from murmura.swarm.gossip.table import Table
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.protocols.gossip.peers import peer

ENGLISH = "dear friend the apples are ripe and geese fly south"
FRENCH = "cher ami les pommes sont rouges et des oies volent"
STEPS = 120
BATCHES = 6


def reverse_updates(learner):
    learner.adjust_gradient = torch.Tensor.neg_


def shuffle_labels(learner):
    batches = learner.batches
    learner.batches = lambda index: replace(batches(index), y=batches(index + 1).y)


def raise_rate(learner):
    apply = learner.hosted.apply
    learner.hosted.apply = lambda gradient, rate: apply(gradient, rate=30 * rate)


def overwrite(deviation):
    def fault(learner):
        learner.hosted.apply = lambda gradient, rate: learner.flat.data.normal_(0, deviation)

    return fault


FAULTS = {
    "reversed": reverse_updates,
    "labels": shuffle_labels,
    "rate": raise_rate,
    "zero": overwrite(0.0),
    "noise": overwrite(0.3),
    "huge": overwrite(1000.0),
}


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    paths = {words: tmp_path_factory.mktemp("text") / "a.txt" for words in (ENGLISH, FRENCH)}
    for words, path in paths.items():
        path.write_text(" ".join(random.Random(0).choices(words.split(), k=20_000)))
    choices = Choices(own_data=True, mode="gossip", context=32)
    run_file = paths[ENGLISH].with_name("run.toml")
    run_file.write_text(create_run_file(str(paths[ENGLISH]), choices, print))
    run = read_run_file(run_file)
    run = replace(
        run,
        model=replace(run.model, layers=1, width=32),
        training=replace(run.training, batch=8, steps=STEPS),
        optimizer=replace(run.optimizer, warmup_steps=5),
    )
    tasks = {words: open_task(run, path=str(path)) for words, path in paths.items()}

    def members(*texts, same_data=False, spec=None):
        torch.manual_seed(0)
        spec = spec or replace(run.table, own_share=0.5)
        learners = (
            Learner(run, tasks[text], tasks[text].batches(0, salt=bytes([index])), seed=1)
            for index, text in enumerate(texts)
        )
        return [Models(learner, spec, same_data=same_data) for learner in learners]

    return members


def train(team):
    """Return the first member's loss, and the senders of the models that it refused."""
    refused = []
    for sequence in range(1, STEPS // BATCHES + 1):
        for models in team:
            for _ in range(BATCHES):
                models.learner.train_batch()
            models.keep(sequence, models.copy())
        for index, models in enumerate(team):
            others = {peer(i): other for i, other in enumerate(team) if i != index}
            for sender, other in reversed(others.items()):
                vector = other.newest
                model = Received(
                    sender, vector, models.measure(vector, 0), self_test=other.screen.self_test
                )
                if models.average(0, [model], others).refused and not index:
                    refused.append(sender)
    return team[0].learner.evaluate().loss, refused


@pytest.fixture(scope="module")
def sound_loss(members):
    return train(members(ENGLISH, ENGLISH))[0]


@pytest.mark.slow
@pytest.mark.parametrize("same_data", [True, False])
@pytest.mark.parametrize("fault", FAULTS)
def test_one_bad_member_of_three_does_no_harm_and_is_named(members, sound_loss, fault, same_data):
    team = members(ENGLISH, ENGLISH, ENGLISH, same_data=same_data)
    FAULTS[fault](team[2].learner)
    loss, refused = train(team)
    assert loss <= 1.03 * sound_loss
    assert set(refused) == {peer(2)}
    assert [row["peer_id"] for row in team[0].screen.suspects()] == [str(peer(2))]


@pytest.mark.slow
def test_a_member_with_another_language_is_not_refused(members):
    _, refused = train(members(ENGLISH, ENGLISH, FRENCH))
    assert not refused


def test_the_variance_of_a_clipped_model_does_not_scale_ours():
    table = Table.of_shapes([("w", (1000,))])
    own = torch.linspace(-1, 1, 1000)
    huge = 1000 * own
    average_(own, [huge], [moments(huge, table)], table, GossipSpec(screen=True), weights=[1e-5])
    assert own.max() == pytest.approx(1, rel=0.01)


def test_one_ruined_trunk_of_eight_moves_a_sound_one_no_further_than_the_others_are(members):
    ours, *others = team = members(*[ENGLISH] * 8, same_data=True, spec=MoeSpec().averaging())
    FAULTS["huge"](others[-1].learner)
    for models in team:
        models.learner.train_batch()
        models.keep(1, models.copy())
    received = [
        Received(peer(index), other.newest, ours.measure(other.newest, 0))
        for index, other in enumerate(others)
    ]
    before = ours.newest.clone()
    ours.average(0, received, [model.peer for model in received])
    assert 0 < before.dist(ours.learner.flat) <= max(before.dist(m.newest) for m in others[:-1])


def test_a_lasting_fault_shows_in_the_gain_within_a_few_steps_and_so_does_its_end():
    screen = Screen(None, [], same_data=True, step_share=1.0)

    def steps_until(gain):
        steps = 0
        while screen.self_test.gain != gain:
            steps += screen.gain_every
            screen.note_gain(gain)
        return steps

    steps_until(1.0)
    assert screen.gain_every == GAIN_EVERY
    assert steps_until(-1.0) <= GAIN_EVERY + 5
    assert steps_until(1.0) <= GAIN_EVERY + 5
